// Checkpoints. Every rank writes its own file, because its residuals differ from the others'.
#pragma once

#include <cstdint>
#include <filesystem>
#include <stdexcept>
#include <vector>

#include <gradwire/libtorch.h>
#include <torch/torch.h>

/// All ranks call this together, between steps.
inline void save_checkpoint(const std::filesystem::path& path, std::int64_t step,
                            const torch::nn::Module& model,
                            const torch::optim::Optimizer& optimizer,
                            const gradwire::mpi::DataParallel& parallel) {
  torch::serialize::OutputArchive archive;
  archive.write("step", torch::tensor(step));
  model.save(archive);
  optimizer.save(archive);
  std::vector<std::uint8_t> state = parallel.save();
  archive.write("gradwire", torch::from_blob(state.data(), std::ssize(state), torch::kByte));

  // No rank replaces its old file until all have written their new ones.
  const std::string temporary = path.string() + ".new";
  std::filesystem::create_directories(path.parent_path());
  archive.save_to(temporary);
  MPI_Barrier(MPI_COMM_WORLD);
  std::filesystem::rename(temporary, path);
}

/// All ranks call this together. It returns the saved step, or 0 if none of them has a file.
inline std::int64_t load_checkpoint(const std::filesystem::path& path, torch::nn::Module& model,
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
