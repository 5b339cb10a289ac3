// The command line of mpi_train.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

inline constexpr std::string_view kUsage = R"(Usage: mpirun -n RANKS mpi_train [OPTIONS] SPEC...

Trains a perceptron on Fashion-MNIST, first with MPI_Allreduce and then with each SPEC, such as
lossless, dgc or 'topk(keep=0.01)'. `gradwire methods` lists the specs.

  --steps N          Train for N steps (default: 2000).
  --weight-decay X   Add X times the weights to the gradient, such as 5e-4 (default: 0).
  --checkpoint DIR   Resume from DIR if it has a checkpoint, and save there at the end.
  --stop-at N        Stop after N of the steps, to resume later.
  --nan-at N         Put a NaN into rank 0's gradient in step N, to see a step fail.
  --data DIR         Read the four files, gzipped or not, from DIR (default: the copy of
                     `make papers`, or in other builds where Debian installs them).
)";

struct Arguments {
  std::vector<std::string> specs;
  std::uint64_t steps = 2000;
  float weight_decay = 0;
  std::optional<std::uint64_t> stop_at, nan_at;
  std::filesystem::path checkpoint;
#ifdef DEFAULT_DATA
  std::filesystem::path data = DEFAULT_DATA;
#else
  std::filesystem::path data = "/usr/share/datasets/fashion-mnist";
#endif
  bool wants_help = false;
};

/// `words` excludes the program's name. Throws for an invalid option or spec.
Arguments parse_arguments(std::span<char* const> words);
