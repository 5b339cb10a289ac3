// Requests complete in any order, and no rank waits for ever.
#include <array>
#include <thread>

#include "mpi_testing.h"
#include "support/lossy_testing.h"

namespace gradwire::testing {
namespace {

class Progress : public ::testing::Test {
 protected:
  void SetUp() override {
    for (MPI_Comm& comm : comms_) MPI_Comm_dup(MPI_COMM_WORLD, &comm);
  }
  void TearDown() override {
    mpi::set_timeout(timeout_);
    for (MPI_Comm& comm : comms_) MPI_Comm_free(&comm);
  }

  MPI_Comm comm(unsigned k) const { return comms_[k % 2]; }
  const Problem& problem() const { return problem_; }
  mpi::Request start(unsigned k) {
    buffers_[k % 2] = problem_.input;
    return problem_.start(buffers_[k % 2].data(), comm(k));
  }
  void expect_sums() const {
    for (const Bytes& buffer : buffers_) EXPECT_TRUE(buffer == problem_.expected);
  }

  /// Rank 0 makes the call only after it has failed on all other ranks.
  static void expect_timeout(const std::string& words, const std::function<void()>& call) {
    mpi::set_timeout(std::chrono::milliseconds(20));
    if (world_rank() != 0) expect_error(ErrorKind::transport, words, call);
    MPI_Barrier(MPI_COMM_WORLD);
    expect_error(ErrorKind::transport, "timed out", call);
    MPI_Barrier(MPI_COMM_WORLD);
  }

 private:
  std::chrono::duration<double> timeout_ = mpi::timeout();
  std::array<MPI_Comm, 2> comms_{};
  std::array<Bytes, 2> buffers_;
  Problem problem_{DType::f32, 200000, mpi::Options(), 60};
};

void poll_until_done(mpi::Request& request) {
  while (!request.test()) std::this_thread::yield();
}

TEST_F(Progress, RanksMayFinishRequestsInOppositeOrders) {
  using Finish = void (*)(mpi::Request&);
  const Finish wait = [](mpi::Request& request) { request.wait(); };
  const Finish drop = [](mpi::Request& request) { request = {}; };
  for (const Finish finish : {wait, drop, &poll_until_done}) {
    std::array requests{start(0), start(1)};
    finish(requests[world_rank() % 2]);
    finish(requests[1 - world_rank() % 2]);
    expect_sums();
  }
  mpi::Request first = start(world_rank());  // and start them in opposite orders
  start(world_rank() + 1).wait();
  first.wait();
  expect_sums();
}

TEST_F(Progress, TheFirstCallOnACommunicatorAdvancesALossyRequest) {
  LossyState state("cast", world_rank(), world_size());
  LossyBucket bucket(state, 0, DType::f32, {{.name = "w", .shape = {8, 8}}});
  std::vector<float> values(64, 2.0F * static_cast<float>(world_rank()));
  mpi::Request request = mpi::iallreduce(bucket, values.data(), comm(0));
  if (world_rank() == 0) request.wait();
  problem().expect_right(comm(1));
  request.wait();
  EXPECT_FLOAT_EQ(values.back(), static_cast<float>(world_size() - 1));
}

TEST_F(Progress, ThreadsMayUseOneCommunicatorEach) {
  int level = 0;
  MPI_Query_thread(&level);
  if (level != MPI_THREAD_MULTIPLE) GTEST_SKIP() << "needs MPI_THREAD_MULTIPLE";
  std::array requests{start(0), start(1)};
  const auto work = [&](unsigned k) {
    requests[k].wait();
    for (int step = 0; step < 5; ++step) problem().expect_right(comm(k));
  };
  std::thread other(work, 1);
  work(0);
  other.join();
  expect_sums();
}

TEST_F(Progress, AnAbsentRankIsNamedAndOtherCommunicatorsStayUsable) {
  if (world_size() == 1) return;
  start(0).wait();
  expect_timeout("waiting for rank 0", [&] { start(0).wait(); });
  mpi::set_timeout(std::chrono::minutes(5));
  problem().expect_right(comm(1));
}

TEST_F(Progress, PollingTimesOutWhenARankStallsWithinACall) {
  if (world_size() == 1) return;
  mpi::Request request = start(0);
  expect_timeout("timed out after 0.02 s", [&] { poll_until_done(request); });
}

TEST_F(Progress, TheFirstCallTimesOut) {
  if (world_size() == 1) return;
  if (world_rank() != 0) {
    mpi::set_timeout(std::chrono::milliseconds(20));
    expect_error(ErrorKind::transport, "first call", [&] { start(0).wait(); });
  }
  MPI_Barrier(MPI_COMM_WORLD);
  if (world_rank() == 0) {
    // It completes the duplication that the others left pending.
    mpi::set_timeout(std::chrono::milliseconds(500));
    expect_error(ErrorKind::transport, "first call", [&] { start(0).wait(); });
  }
  MPI_Barrier(MPI_COMM_WORLD);
}

TEST_F(Progress, TheTimeoutMustBePositive) {
  expect_error(ErrorKind::invalid_argument, "positive", [] { mpi::set_timeout({}); });
  EXPECT_EQ(mpi::timeout().count(), 1800);
}

}  // namespace
}  // namespace gradwire::testing
