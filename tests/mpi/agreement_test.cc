// Ranks send texts only after a failure, and still all learn of every failure.
#include <numeric>
#include <random>

#include "labeled_comm.h"
#include "mpi_testing.h"
#include "support/lossy_testing.h"

namespace gradwire::testing {
namespace {

using ::testing::HasSubstr;

/// Returns the number of messages that ranks have sent and none has received.
std::int64_t messages_left() {
  std::int64_t left = interposed().sends - interposed().receives;
  MPI_Allreduce(MPI_IN_PLACE, &left, 1, MPI_INT64_T, MPI_SUM, MPI_COMM_WORLD);
  return left;
}

mpi::Request start_sum(std::vector<float>& values, MPI_Count count, MPI_Comm comm) {
  return mpi::iallreduce(MPI_IN_PLACE, values.data(), count, MPI_FLOAT, MPI_SUM, comm);
}

TEST(Agreement, SendsNoTextAndLeavesNoMessageWhenCallsSucceed) {
  const std::vector<LossyTensor> tensors{{.name = "w", .shape = {70, 70}}};
  for (const unsigned node : {0U, world_rank(), world_rank() / 2, world_rank() % 2}) {
    finish_farewells();
    const std::int64_t left = messages_left();
    const std::int64_t texts = interposed().texts;
    const LabeledComm comm(std::to_string(node));
    for (const std::uint64_t count : {0, 1, 5000})
      Problem(DType::f32, count, {.order = SumOrder::rank, .piece_elements = 300}, 90)
          .expect_right(comm.get());
    std::vector<float> values(4900);
    for (const char* const spec : {"topk", "qsgd", "powersgd"}) {
      std::iota(values.begin(), values.end(), static_cast<float>(world_rank()));
      const LocalGroup group = mpi::local_group(comm.get(), spec, tensors);
      LossyState state(spec, group.node(), group.node_count());
      LossyBucket bucket(state, 0, DType::f32, tensors, group);
      mpi::allreduce(bucket, values.data(), comm.get());
    }
    mpi::GossipGroup group(comm.get(), "choco", tensors);
    group.round(values);
    EXPECT_EQ(interposed().texts, texts);
    EXPECT_EQ(messages_left(), left);
  }
}

/// An all-reduce takes a trip for each level of a tree, and an all-gather connects all pairs.
TEST(Agreement, VotesByAllReduceOnlyAmongMoreThanEightRanks) {
  const LabeledComm comm(std::to_string(world_rank()));
  Problem(DType::f32, 10, mpi::Options(), 91).expect_right(comm.get());
  for (const int votes : {1, 2}) {  // Only a coded call can fail on the way.
    const int reductions = interposed().nonblocking_allreduces;
    const std::int64_t ballots = interposed().ballots;
    Problem(DType::f32, 10, {.compress = votes == 2 ? kCoded : CompressOptions()}, 91)
        .expect_right(comm.get());
    EXPECT_EQ(interposed().nonblocking_allreduces - reductions, world_size() > 8 ? votes : 0);
    EXPECT_EQ(interposed().ballots - ballots, world_size() > 8 ? 0 : votes * (world_size() - 1));
  }
}

/// A rank that learns an outcome early starts the next call while others wait for the last one.
TEST(Agreement, KeepsQueuedSuccessesAndFailuresApart) {
  if (world_size() == 1) GTEST_SKIP();
  enum class Fault : std::uint8_t { none, invalid, different };
  using enum Fault;
  constexpr std::size_t kCalls = 60;
  finish_farewells();
  const std::int64_t left = messages_left();
  const LabeledComm comm(std::to_string(world_rank() / 2));
  std::mt19937 random(world_size());
  std::vector<std::pair<Fault, unsigned>> faults;
  std::vector<std::vector<float>> buffers(kCalls, std::vector<float>(40001, 1));
  std::vector<mpi::Request> requests;
  for (std::vector<float>& buffer : buffers) {
    const auto fault = static_cast<Fault>(random() % 3);
    const auto culprit = static_cast<unsigned>(random() % world_size());
    faults.emplace_back(fault, culprit);
    MPI_Count count = random() % 2 == 0 ? 1 : 40000;
    if (world_rank() == culprit && fault != none) count = fault == invalid ? -1 : count + 1;
    requests.push_back(start_sum(buffer, count, comm.get()));
  }
  std::vector<std::string> errors(kCalls);
  for (std::size_t k = 0; k < kCalls; ++k) {
    try {
      requests[k].wait();
    } catch (const Error& error) {
      errors[k] = error.what();
    }
  }
  for (std::size_t k = 0; k < kCalls; ++k) {
    const auto [fault, culprit] = faults[k];
    if (fault == none) {
      EXPECT_EQ(errors[k], "");
      EXPECT_EQ(buffers[k][0], static_cast<float>(world_size())) << "call " << k;
    } else if (fault == invalid) {
      EXPECT_EQ(errors[k], formatted("allreduce: rank {}: count: -1 given", culprit));
    } else {
      EXPECT_THAT(errors[k], HasSubstr("allreduce: ranks differ: `count"));
      EXPECT_THAT(errors[k], ::testing::EndsWith(formatted("on rank {}", std::max(culprit, 1U))));
    }
  }
  EXPECT_EQ(messages_left(), left);
}

/// Only rank 0 has a short time-out. The absent rank may still find all that its call needs.
TEST(Agreement, TellsEveryRankWhichOneATimeoutHasWaitedFor) {
  if (world_size() < 3) GTEST_SKIP();
  const unsigned absent = world_size() / 2;
  const auto usual = mpi::timeout();
  for (const MPI_Count count : {0, 1000}) {
    const LabeledComm comm("");
    std::vector<float> values(1000);
    start_sum(values, count, comm.get()).wait();
    mpi::Request request;
    if (world_rank() != absent) request = start_sum(values, count, comm.get());
    MPI_Barrier(MPI_COMM_WORLD);
    const std::string words =
        formatted("timed out after 0.02 s waiting for rank {} to make", absent);
    if (world_rank() == 0) mpi::set_timeout(std::chrono::milliseconds(20));
    if (world_rank() != absent) expect_error(ErrorKind::transport, words, [&] { request.wait(); });
    mpi::set_timeout(usual);
    MPI_Barrier(MPI_COMM_WORLD);
    expect_error(ErrorKind::transport, words, [&] {
      for (int call = 0; call < 2; ++call) start_sum(values, count, comm.get()).wait();
    });
    MPI_Barrier(MPI_COMM_WORLD);
  }
}

}  // namespace
}  // namespace gradwire::testing
