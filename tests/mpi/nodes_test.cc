// Calls find the nodes of their communicator, and take routes that respect them.
#include "labeled_comm.h"
#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

TEST(MpiNodes, ChangeNoBitsAndSendLessThanARing) {
  for (const unsigned node : {world_rank() / 2, world_rank() % 2}) {
    const LabeledComm comm(std::to_string(node));
    for (const SumOrder order : {SumOrder::rank, SumOrder::gloo}) {
      const Problem problem(DType::f32, 30000,
                            {.compress = kCoded, .order = order, .piece_elements = 999}, 1);
      Bytes buffer = problem.input;
      std::uint64_t bytes = problem.run(buffer.data(), comm.get()).between_nodes;
      EXPECT_TRUE(buffer == problem.expected);
      MPI_Allreduce(MPI_IN_PLACE, &bytes, 1, MPI_UINT64_T, MPI_SUM, MPI_COMM_WORLD);
      // A ring through nodes of two ranks crosses this many links.
      const unsigned links = std::max(2U, world_size() / 2);
      EXPECT_LE(bytes, buffer.size() * 2 * links * (world_size() - 1) / world_size());
      EXPECT_TRUE(bytes > 0 || world_size() < 3);
    }
  }
}

TEST(MpiNodes, AddTheirOwnRanksFirstByDefault) {
  const LabeledComm comm(std::to_string(world_rank() % 2));
  const auto run = [&](mpi::Options options) {
    options.compress = kCoded;
    const Problem problem(DType::f32, 30000, options, 1);
    Bytes buffer = problem.input;
    std::uint64_t bytes = problem.run(buffer.data(), comm.get()).between_nodes;
    MPI_Allreduce(MPI_IN_PLACE, &bytes, 1, MPI_UINT64_T, MPI_SUM, MPI_COMM_WORLD);
    return std::pair(bytes, buffer);
  };
  const auto by_default = run({});
  EXPECT_TRUE(by_default == run({.order = SumOrder::node}));
  const auto by_rank = run({.order = SumOrder::rank});
  if (world_size() > 3) {
    EXPECT_LT(by_default.first, by_rank.first);
  } else if (world_size() < 3) {
    EXPECT_TRUE(by_default == by_rank);
  }
}

TEST(MpiNodes, AreOneOnOneMachine) {
  const Problem problem(DType::f32, 1000, mpi::Options(), 1);
  Bytes buffer = problem.input;
  EXPECT_EQ(problem.run(buffer.data()).between_nodes, 0U);
}

TEST(MpiNodes, MustBeNamedByAllRanksOrNone) {
  if (world_size() == 1) GTEST_SKIP();
  const LabeledComm comm(world_rank() == 0 ? "a" : "");
  const auto call = [&] { Problem(DType::f32, 10, mpi::Options(), 1).expect_right(comm.get()); };
  EXPECT_THAT(common_error(ErrorKind::invalid_argument, call),
              ::testing::HasSubstr("not on rank 1"));
}

}  // namespace
}  // namespace gradwire::testing
