// Messages to other nodes stay below Open MPI's eager limit, and those within a node stay whole.
#include <algorithm>
#include <array>
#include <map>
#include <random>
#include <set>

#include "fake_interfaces.h"
#include "labeled_comm.h"
#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

constexpr std::size_t kFragment = 63U << 10U;  ///< docs/spec/exchange-protocol.md 7

/// These put each rank on its own node, all on one, and several on each in two arrangements.
using Placement = unsigned (*)(unsigned rank);
constexpr std::array<Placement, 4> kPlacements{
    [](unsigned rank) { return rank; },
    [](unsigned /*rank*/) { return 0U; },
    [](unsigned rank) { return rank / 2; },
    [](unsigned rank) { return rank % 2; },
};

using Lengths = std::vector<std::size_t>;

/// Returns the lengths of the data messages that a call sends to each rank.
std::map<unsigned, Lengths> lengths_sent_by(const std::function<void()>& call) {
  std::map<unsigned, Lengths> lengths;
  tamper_with([&](unsigned to, std::uint64_t /*message*/, Bytes& bytes) {
    lengths[to].push_back(bytes.size());
  });
  call();
  tamper_with(nullptr);
  return lengths;
}

/// `call` sends long messages, and returns a result that must not depend on the placement.
template <typename Call>
void expect_fragments_only_between_nodes(const Call& call) {
  std::set<decltype(call(MPI_COMM_WORLD))> results;
  for (const Placement node_of : kPlacements) {
    const LabeledComm comm(std::to_string(node_of(world_rank())));
    const auto sent = lengths_sent_by([&] { results.insert(call(comm.get())); });
    EXPECT_FALSE(sent.empty());
    for (const auto& [peer, lengths] : sent) {
      if (node_of(peer) == node_of(world_rank())) {
        EXPECT_GT(std::ranges::max(lengths), kFragment) << "to rank " << peer;
      } else {
        EXPECT_EQ(std::ranges::max(lengths), kFragment) << "to rank " << peer;
      }
    }
  }
  EXPECT_EQ(results.size(), 1U);
}

std::vector<float> own_floats(std::size_t count) {
  std::mt19937 random(world_rank());
  std::normal_distribution<float> normal;
  std::vector<float> values(count);
  for (float& value : values) value = normal(random);
  return values;
}

/// No coder can shrink these.
Bytes noise(std::size_t bytes) {
  std::mt19937 random(world_rank());
  Bytes values(bytes);
  for (std::uint8_t& value : values) value = static_cast<std::uint8_t>(random());
  return values;
}

class Fragments : public ::testing::Test {
 protected:
  void SetUp() override {
    if (world_size() == 1) GTEST_SKIP();
  }

 private:
  FakeInterfaces one_network_{{{.name = "eth0", .address = "10.0.0.1"}}};
};

TEST_F(Fragments, CarryLosslessCallsOnlyBetweenNodes) {
  Problem problem(DType::f64, 160000, {.compress = kCoded, .order = SumOrder::rank}, 70);
  problem.input = noise(problem.input.size());
  expect_fragments_only_between_nodes([&](MPI_Comm comm) {
    Bytes buffer = problem.input;
    problem.run(buffer.data(), comm);
    return buffer;
  });
}

TEST_F(Fragments, CarryUncodedCallsFromTheCallersBuffer) {
  const LabeledComm comm(std::to_string(world_rank()));
  const mpi::Options options{
      .compress = {.coder = Coder::stored},
      .route = mpi::Route::gather_merge,
  };
  const Problem problem(DType::f32, 3 * kFragment / 4 + 1, options, 72);
  Bytes result(problem.input.size());
  const std::int64_t before = interposed().uncoded_sends;
  mpi::allreduce(problem.input.data(), result.data(), problem.mpi_count(), MPI_FLOAT, MPI_SUM,
                 comm.get(), options);
  EXPECT_TRUE(result == problem.expected);
  EXPECT_EQ(interposed().uncoded_sends - before, 4 * (world_size() - 1));
  EXPECT_EQ(interposed().last_uncoded, &problem.input[3 * kFragment]);
}

TEST_F(Fragments, CarryLossyCallsOnlyBetweenNodes) {
  expect_fragments_only_between_nodes([](MPI_Comm comm) {
    LossyState state("topk(keep=0.5,defaults=plain)", world_rank(), world_size());
    LossyBucket bucket(state, 0, DType::f32, {{.name = "w", .shape = {400, 1000}}});
    std::vector<float> values = own_floats(400000);
    mpi::allreduce(bucket, values.data(), comm);
    return values;
  });
}

TEST_F(Fragments, CarryGossipOnlyBetweenNodes) {
  expect_fragments_only_between_nodes([](MPI_Comm comm) {
    mpi::GossipGroup group(comm, "choco(topology=complete)+lossless",
                           {{.name = "w", .shape = {70000}}});
    std::vector<float> values = own_floats(70000);
    group.round(values);
    group.round(values);
    return values;
  });
}

TEST_F(Fragments, BeginOneByteAboveTheLimit) {
  // A message that has not shrunk has 48 bytes of headers, and one more for each tensor.
  const auto expect_lengths = [](std::size_t bytes, const Lengths& expected) {
    const std::size_t tensors = 2 - bytes % 2;
    const std::size_t count = (bytes - 48 - tensors) / 2;
    mpi::Options options{.compress = kCoded, .route = mpi::Route::gather_merge};
    options.tensors.assign(tensors - 1, {.shape = {1}});
    options.tensors.push_back({.shape = {count - (tensors - 1)}});
    const LabeledComm comm(std::to_string(world_rank()));
    const Problem problem(DType::bf16, count, options, bytes);
    Bytes coded = noise(2 * count);
    Bytes uncoded = coded;
    auto sent = lengths_sent_by([&] { problem.run(coded.data(), comm.get()); });
    mpi::allreduce(MPI_IN_PLACE, uncoded.data(), problem.mpi_count(), DType::bf16, MPI_SUM,
                   MPI_COMM_WORLD);
    EXPECT_TRUE(coded == uncoded);
    EXPECT_EQ(sent[(world_rank() + 1) % world_size()], expected);
  };
  expect_lengths(kFragment - 1, {kFragment - 1});
  expect_lengths(kFragment, {kFragment});
  expect_lengths(kFragment + 1, {1, kFragment});
  expect_lengths(2 * kFragment, {kFragment, kFragment});
  expect_lengths(2 * kFragment + 1, {1, kFragment, kFragment});
}

TEST_F(Fragments, ThatAreDamagedFailAllRanksAndLeaveNothingBehind) {
  const LabeledComm comm(std::to_string(world_rank()));
  const mpi::Options options{.compress = kCoded, .piece_elements = 20000};
  const Problem problem(DType::f64, 160000, options, 71);
  for (std::uint64_t damaged = 0; damaged < 4; ++damaged) {
    tamper_with([&](unsigned to, std::uint64_t message, Bytes& bytes) {
      if (world_rank() == 1 && to == 0 && message == damaged) bytes.back() ^= 1U;
    });
    Bytes buffer = problem.input;
    common_error(ErrorKind::corrupt, [&] { problem.run(buffer.data(), comm.get()); });
    tamper_with(nullptr);
    problem.expect_right(comm.get());
  }
}

TEST_F(Fragments, DoNotMakeGossipNeedALabelOnEveryRank) {
  const LabeledComm comm(world_rank() == 0 ? "a" : "");
  mpi::GossipGroup group(comm.get(), "choco(topology=complete)+lossless",
                         {{.name = "w", .shape = {4}}});
  std::vector<float> values(4, 2.0F * static_cast<float>(world_rank()));
  group.round(values);
  EXPECT_FLOAT_EQ(values[0], static_cast<float>(world_size() - 1));
}

}  // namespace
}  // namespace gradwire::testing
