// The ranks of the case "averager" of tensor_cost.py. Arguments: the number of steps, then specs.
// Rank 0 prints the CPU seconds of each spec's GradientAverager::average, one step in a line.
#include <cstdint>
#include <ctime>
#include <iostream>
#include <random>
#include <span>
#include <string>
#include <vector>

#include <gradwire/averager.h>

namespace {

constexpr std::uint64_t kVectors = 2000;
constexpr std::uint64_t kLength = 256;

double cpu_seconds() { return static_cast<double>(std::clock()) / CLOCKS_PER_SEC; }

void measure(int steps, std::span<char*> specs, int rank) {
  std::vector<gradwire::mpi::ParameterInfo> parameters;
  parameters.reserve(kVectors);
  for (std::uint64_t i = 0; i < kVectors; ++i)
    parameters.push_back({.name = "layers." + std::to_string(i) + ".bias", .shape = {kLength}});
  std::vector<gradwire::mpi::GradientAverager> averagers;
  for (const char* spec : specs) averagers.emplace_back(MPI_COMM_WORLD, spec, parameters);

  std::mt19937 random(static_cast<unsigned>(rank));
  std::normal_distribution<float> normal(0, 0.01F);
  std::vector<float> gradients(kVectors * kLength);
  for (int step = 0; step < steps; ++step) {
    for (gradwire::mpi::GradientAverager& averager : averagers) {
      for (float& value : gradients) value = normal(random);
      MPI_Barrier(MPI_COMM_WORLD);  // A rank that waited in the step would spin.
      const double start = cpu_seconds();
      averager.average(gradients);
      const double seconds = cpu_seconds() - start;
      if (rank == 0) std::cout << seconds << ' ';
    }
    if (rank == 0) std::cout << '\n';
  }
}

}  // namespace

int main(int argc, char** argv) try {
  const std::span arguments(argv, static_cast<std::size_t>(argc));
  if (arguments.size() < 3) {
    std::cerr << "usage: tensor_cost STEPS SPEC...\n";
    return 2;
  }
  MPI_Init(nullptr, nullptr);
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  measure(std::stoi(arguments[1]), arguments.subspan(2), rank);
  MPI_Finalize();
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 1;
}
