// Resumes from a folder, and then takes steps under topk and saves after each:
//   saving_job FOLDER SAVES
// All its weights equal the number of its steps.
#include "gradwire/averager.h"

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  gradwire::mpi::GradientAverager averager(MPI_COMM_WORLD, "topk",
                                           {
                                               {.name = "layer.weight", .shape = {128, 64}},
                                               {.name = "layer.bias", .shape = {128}},
                                           });
  averager.set_optimizer(gradwire::mpi::SgdSettings{});
  std::vector<float> weights(averager.bytes() / sizeof(float));
  averager.load_checkpoint(argv[1], weights);
  for (int left = std::stoi(argv[2]); left > 0; --left) {
    std::vector<float> gradient(weights.size(), 1);
    averager.average(gradient);
    for (float& weight : weights) ++weight;
    averager.save_checkpoint(argv[1], std::vector<std::uint8_t>{1, 2, 3}, weights);
  }
  MPI_Finalize();
}
