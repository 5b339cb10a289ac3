// Calls find the nodes of their communicator, and take routes that respect them.
#include <cstdlib>

#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

/// A new communicator, whose first call finds GRADWIRE_NODE set to `label` unless that is empty.
class LabeledComm {
 public:
  explicit LabeledComm(const std::string& label) {
    if (!label.empty()) setenv("GRADWIRE_NODE", label.c_str(), 1);
    MPI_Comm_dup(MPI_COMM_WORLD, &comm_);
  }
  ~LabeledComm() {
    unsetenv("GRADWIRE_NODE");
    MPI_Comm_free(&comm_);
  }
  LabeledComm(const LabeledComm&) = delete;
  LabeledComm& operator=(const LabeledComm&) = delete;
  LabeledComm(LabeledComm&&) = delete;
  LabeledComm& operator=(LabeledComm&&) = delete;

  MPI_Comm get() const noexcept { return comm_; }

 private:
  MPI_Comm comm_ = MPI_COMM_NULL;
};

TEST(MpiNodes, ChangeNoBitsAndSendLessThanARing) {
  for (const unsigned node : {world_rank() / 2, world_rank() % 2}) {
    const LabeledComm comm(std::to_string(node));
    for (const SumOrder order : {SumOrder::rank, SumOrder::gloo}) {
      const Problem problem(DType::f32, 30000, {.order = order, .piece_elements = 999}, 1);
      Bytes buffer = problem.input;
      std::uint64_t bytes = problem.run(buffer.data(), comm.get()).between_nodes;
      EXPECT_TRUE(buffer == problem.expected);
      MPI_Allreduce(MPI_IN_PLACE, &bytes, 1, MPI_UINT64_T, MPI_SUM, MPI_COMM_WORLD);
      EXPECT_LE(bytes, buffer.size() * 4 * (world_size() - 1) / world_size());
      EXPECT_TRUE(bytes > 0 || world_size() < 3);
    }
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
