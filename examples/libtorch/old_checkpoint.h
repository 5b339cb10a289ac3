// Reads the checkpoints of gradwire 0.17's example, which have a file for each rank. A new project
// does not need this.
#pragma once

#include <cstdint>
#include <filesystem>
#include <stdexcept>

#include <gradwire/libtorch.h>
#include <torch/torch.h>

/// All ranks call this together. It returns the saved step, or 0 if none of them has a file.
inline std::int64_t load_old_checkpoint(const std::filesystem::path& path, torch::nn::Module& model,
                                        torch::optim::Optimizer& optimizer,
                                        gradwire::mpi::DataParallel& parallel) {
  torch::serialize::InputArchive archive;
  torch::Tensor saved_step = torch::tensor(0);
  if (std::filesystem::exists(path)) {
    archive.load_from(path.string());
    archive.read("step", saved_step);
  }
  const auto step = saved_step.item<std::int64_t>();
  std::int64_t latest = 0;
  MPI_Allreduce(&step, &latest, 1, MPI_INT64_T, MPI_MAX, MPI_COMM_WORLD);
  if (step != latest)
    throw std::runtime_error(path.string() + " is missing, or older than another rank's");
  if (step == 0) return 0;

  model.load(archive);
  optimizer.load(archive);
  torch::Tensor state;
  archive.read("gradwire", state);
  parallel.load({state.data_ptr<std::uint8_t>(), state.nbytes()});
  return step;
}
