// Runs the tests on every rank; one that fails anywhere fails the run. With --serialized, MPI
// allows no concurrent calls.
#include "mpi_testing.h"

namespace {

bool is_refused_before_init() {
  float value = 0;
  try {
    gradwire::mpi::allreduce(MPI_IN_PLACE, &value, 1, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  } catch (const gradwire::Error& error) {
    return error.kind() == gradwire::ErrorKind::invalid_argument;
  }
  return false;
}

}  // namespace

int main(int argc, char** argv) {
  ::testing::InitGoogleTest(&argc, argv);
  int failed = is_refused_before_init() ? 0 : 1;
  int provided = 0;
  const bool is_serialized = argc > 1 && std::string_view(argv[1]) == "--serialized";
  MPI_Init_thread(&argc, &argv, is_serialized ? MPI_THREAD_SERIALIZED : MPI_THREAD_MULTIPLE,
                  &provided);
  if (failed) std::fputs("a call before MPI_Init was not refused\n", stderr);
  failed |= RUN_ALL_TESTS();
  MPI_Finalize();
  return failed;
}
