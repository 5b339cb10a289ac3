#include <cmath>

#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

constexpr std::size_t kGossiped = 64;

std::vector<LossyTensor> gossiped() { return {{.name = "w", .shape = {8, 8}}}; }

std::vector<float> replica_of(unsigned rank) {
  std::vector<float> values(kGossiped);
  for (std::size_t i = 0; i < kGossiped; ++i)
    values[i] = std::sin(static_cast<float>(i * i + 100 * rank));
  return values;
}

/// Ranks that are no neighbors of a failed one may finish some rounds first.
std::string first_failure(mpi::GossipGroup& group, std::vector<float> values) {
  try {
    for (unsigned k = 0; k < 2 * world_size(); ++k) group.round(values);
  } catch (const Error& error) {
    return error.what();
  }
  return "no error";
}

TEST(Gossip, ReachesTheMeanAndResumesExactly) {
  mpi::GossipGroup group(MPI_COMM_WORLD, "choco", gossiped());
  std::vector<float> values = replica_of(world_rank());
  const ExchangeStats stats = group.round(values);
  EXPECT_EQ(stats.to_owners.original, std::min(world_size() - 1, 2U) * kGossiped * sizeof(float));

  mpi::GossipGroup resumed(MPI_COMM_WORLD, "choco", gossiped());
  resumed.state().load(group.state().save());
  std::vector<float> copy = values;
  resumed.round(copy);
  group.round(values);
  EXPECT_EQ(copy, values);

  // A ring mixes in a number of rounds that grows with the square of its size.
  const unsigned rounds = 150 * std::max(1U, world_size() * world_size() / 16);
  for (unsigned k = 0; k < rounds; ++k) group.round(values);
  std::vector<float> sum = replica_of(world_rank());
  MPI_Allreduce(MPI_IN_PLACE, sum.data(), kGossiped, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  for (std::size_t i = 0; i < kGossiped; ++i)
    EXPECT_NEAR(values[i], sum[i] / static_cast<float>(world_size()), 1e-3);
}

TEST(Gossip, AveragesTensorsOfSeveralLargePieces) {
  const std::vector<LossyTensor> tensors{
      {.name = "a", .shape = {70000}},
      {.name = "b", .shape = {70000}},
  };
  mpi::GossipGroup group(MPI_COMM_WORLD, "choco(topology=complete)+lossless", tensors);
  std::vector<float> values(140000);
  for (std::size_t i = 0; i < values.size(); ++i)
    values[i] = static_cast<float>(i + 2 * world_rank());
  group.round(values);
  for (std::size_t i = 0; i < values.size(); i += 9999)
    EXPECT_FLOAT_EQ(values[i], static_cast<float>(i + world_size() - 1));
}

TEST(Gossip, BadSettingsFailOnAllRanks) {
  if (world_size() == 1) return;
  const auto refusal = [](ErrorKind kind, const char* spec, const std::optional<Graph>& graph) {
    return common_error(kind, [&] {
      const mpi::GossipGroup group(MPI_COMM_WORLD, world_rank() == 1 ? spec : "choco", gossiped(),
                                   graph);
    });
  };
  using ::testing::HasSubstr;
  EXPECT_THAT(refusal(ErrorKind::transport, "choco+topk", {}), HasSubstr("ranks differ"));
  EXPECT_THAT(refusal(ErrorKind::invalid_argument, "choco(gamma=2)", {}),
              HasSubstr("rank 1: gamma"));
  EXPECT_THAT(refusal(ErrorKind::invalid_argument, "choco", Graph()), HasSubstr("disconnected"));
}

TEST(Gossip, AFailureReachesAllRanks) {
  if (world_size() == 1) return;
  mpi::GossipGroup group(MPI_COMM_WORLD, "choco", gossiped());
  std::vector<float> values = replica_of(world_rank());
  if (world_rank() == 1) values[3] = NAN;
  EXPECT_THAT(first_failure(group, values), ::testing::HasSubstr("rank 1: w is not finite"));
  MPI_Barrier(MPI_COMM_WORLD);
}

TEST(Gossip, ANeighborThatHasFinishedIsNoticed) {
  if (world_size() == 1) return;
  std::optional<mpi::GossipGroup> group(std::in_place, MPI_COMM_WORLD, "choco", gossiped());
  std::vector<float> values = replica_of(world_rank());
  group->round(values);
  MPI_Barrier(MPI_COMM_WORLD);
  if (world_rank() == 0) {
    group.reset();
  } else {
    EXPECT_THAT(first_failure(*group, values), ::testing::HasSubstr("neighbor 0 has finished"));
  }
  MPI_Barrier(MPI_COMM_WORLD);
}

TEST(Gossip, ASilentNeighborTimesOut) {
  mpi::GossipGroup group(MPI_COMM_WORLD, "choco", gossiped());
  const auto usual = mpi::timeout();
  mpi::set_timeout(std::chrono::milliseconds(20));
  if (world_rank() != 0) {
    EXPECT_THAT(first_failure(group, replica_of(1)),
                ::testing::HasSubstr("0.02 s waiting for rank"));
  }
  mpi::set_timeout(usual);
  MPI_Barrier(MPI_COMM_WORLD);
}

}  // namespace
}  // namespace gradwire::testing
