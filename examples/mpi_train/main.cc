// Trains a small network over MPI, first with MPI_Allreduce and then with each given spec:
//   mpirun -n 2 build/examples/mpi_train lossless dgc
// docs/guide/cpp.md walks through the program. Start reading at training.cc.
#include <cstdlib>
#include <iostream>
#include <memory>

#include "arguments.h"
#include "checkpoint.h"
#include "results.h"
#include "training.h"
#include "world.h"

namespace {

Progress run(std::size_t index, const std::string& spec, std::span<const Sample> samples,
             const Arguments& arguments) {
  using std::to_string;
  const std::string name = "run" + to_string(index) + "-rank" + to_string(world_rank()) + ".gw";
  const Checkpoint checkpoint{
      .path = arguments.checkpoint / name,
      .settings = spec + " with " + to_string(arguments.steps) + " steps on " +
                  to_string(world_size()) + " ranks",
      .spec = spec,
      .weight_decay = arguments.weight_decay,
  };
  std::unique_ptr<gradwire::mpi::GradientAverager> averager;
  if (spec != "dense")
    averager = std::make_unique<gradwire::mpi::GradientAverager>(make_averager(spec));
  Progress progress;
  if (!arguments.checkpoint.empty()) resume(checkpoint, progress, averager.get());
  if (world_rank() == 0 && !progress.bytes_sent.empty())
    std::cerr << "resuming " << spec << " after step " << progress.bytes_sent.size() << '\n';
  train(progress, averager.get(), samples, arguments);
  if (!arguments.checkpoint.empty()) save(checkpoint, progress, averager.get());
  return progress;
}

void compare_specs(const Arguments& arguments) {
  const std::vector<Sample> samples = read_samples(arguments.data, "train");
  const std::vector<Sample> test = read_samples(arguments.data, "t10k");
  std::vector<std::string> specs = arguments.specs;
  specs.insert(specs.begin(), "dense");
  std::vector<Result> results;
  if (world_rank() == 0) print_heading();
  for (std::size_t i = 0; i < specs.size(); ++i) {
    results.push_back(evaluate(specs[i], run(i, specs[i], samples, arguments), test));
    if (world_rank() == 0) print_row(results.back(), results.front());
  }
}

}  // namespace

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  try {
    const Arguments arguments = parse_arguments({argv + 1, argv + argc});
    if (!arguments.wants_help)
      compare_specs(arguments);
    else if (world_rank() == 0)
      std::cout << kUsage;
  } catch (const std::exception& error) {
    std::cerr << "mpi_train: " + std::string(error.what()) + "\n";
    // Other ranks may be waiting for this one, so MPI_Finalize could block for ever.
    MPI_Abort(MPI_COMM_WORLD, EXIT_FAILURE);
  }
  MPI_Finalize();
}
