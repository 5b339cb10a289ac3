// What an averager's thread does during the backward pass.
#include "averager_testing.h"
#include "training/host/layout.h"

namespace gradwire::testing {
namespace {

using mpi::GradientAverager;

TEST(AveragerOverlap, ALargeHeadSharesNoBucketWithEarlierLayers) {
  const training::host::Layout layout({
      {.name = "embedding", .shape = {10000, 256}},
      {.name = "lstm", .shape = {2048, 256}},
      {.name = "head.weight", .shape = {10000, 256}},
      {.name = "head.bias", .shape = {10000}},
  });
  EXPECT_EQ(layout.buckets()[layout.bucket_of(2)].parameters.front(), 2);
  EXPECT_EQ(layout.offset(2), layout.offset(1) + layout.bytes_of(1));
}

/// CTest runs this case once more with --serialized.
TEST(AveragerOverlap, EveryCollectiveTakesItsTurnBesideAnotherAveragersStep) {
  int level = MPI_THREAD_SINGLE;
  MPI_Query_thread(&level);
  if (level != MPI_THREAD_SERIALIZED) GTEST_SKIP();
  GradientAverager overlapping(MPI_COMM_WORLD, "lossless", two_bucket_model());
  Values gradients = draw_gradient(overlapping, 0);
  interposed().concurrent_tests = 0;
  interposed().lingers_in_tests = true;
  overlapping.begin(gradients);
  // The other ranks are not ready yet, so the thread of rank 0 keeps polling.
  for (std::size_t p = 1; p < 4 && world_rank() == 0; ++p) overlapping.ready(p);
  {
    GradientAverager other(MPI_COMM_WORLD, "sgc(resync=3)", small_model());
    for (unsigned step = 0; step < 6; ++step) {
      Values weights = flat_step(other, step);
      other.resync(weights);
      other.broadcast("weights", weights);
      other.load(other.save());
      other.mean(step);
    }
  }
  overlapping.finish();
  interposed().lingers_in_tests = false;
  EXPECT_EQ(interposed().concurrent_tests, 0);
}

}  // namespace
}  // namespace gradwire::testing
