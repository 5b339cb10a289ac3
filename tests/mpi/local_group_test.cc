// With a LocalGroup, the nodes take the place of the ranks in a lossy mean.
#include <algorithm>
#include <array>
#include <cmath>
#include <random>

#include "gradwire/methods.h"
#include "labeled_comm.h"
#include "mpi_testing.h"
#include "support/learned_testing.h"
#include "support/loopback.h"
#include "support/method_specs.h"

namespace gradwire::testing {
namespace {

using ::testing::Each;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using Floats = std::vector<float>;
using NodeOf = unsigned (*)(unsigned rank);

/// Two nodes: in blocks, dealt in turn, and uneven with the larger one first and second.
constexpr std::array<NodeOf, 4> kTwoNodes{
    [](unsigned rank) { return 2 * rank / world_size(); },
    [](unsigned rank) { return rank % 2; },
    [](unsigned rank) { return rank == 1 ? 1U : 0U; },
    [](unsigned rank) { return rank == 0 ? 0U : 1U; },
};

std::vector<LossyTensor> model() {
  return {
      {.name = "small", .shape = {64, 50}},
      {.name = "bias", .shape = {40}},
      {.name = "large", .shape = {120, 60}},
      {.name = "middle", .shape = {90, 50}},
  };
}

struct Party {
  LossyState state;
  LossyBucket bucket;

  Party(const std::string& spec, const LocalGroup& group,
        const std::vector<LossyTensor>& tensors = model())
      : state(spec, group.node(), group.node_count()),
        bucket(state, 0, DType::f32, tensors, group) {}
  Party(const std::string& spec, unsigned rank, unsigned world,
        const std::vector<LossyTensor>& tensors = model())
      : state(spec, rank, world), bucket(state, 0, DType::f32, tensors) {}

  Floats gradient(unsigned rank) const {
    std::mt19937 random(1000 * state.step() + rank);
    std::normal_distribution<float> normal;
    Floats values(bucket.bytes() / sizeof(float));
    for (float& value : values) value = normal(random);
    return values;
  }
  Floats step(MPI_Comm comm) {
    Floats values = gradient(world_rank());
    mpi::allreduce(bucket, values.data(), comm);
    state.end_step(true);
    return values;
  }
};

/// Runs a step in this process, with one party for each node that has its ranks' scaled sum.
Floats step_of_nodes(std::array<Party, 2>& nodes, NodeOf node_of) {
  const auto factor = static_cast<float>(2.0 / world_size());
  std::array<Floats, 2> sums;
  for (unsigned rank = 0; rank < world_size(); ++rank) {
    const Floats values = nodes[0].gradient(rank);
    Floats& sum = sums.at(node_of(rank));
    sum.resize(values.size());
    for (std::size_t i = 0; i < values.size(); ++i) sum[i] += values[i] * factor;
  }
  const auto start = [&](unsigned node) {
    LossyBucket& bucket = nodes.at(node).bucket;
    return bucket.reduce({reinterpret_cast<std::uint8_t*>(sums.at(node).data()), bucket.bytes()},
                         0);
  };
  const std::array exchanges{start(0), start(1)};
  exchange::Loopback({exchanges[0].get(), exchanges[1].get()}, 1).run();
  for (Party& node : nodes) node.state.end_step(true);
  return sums[0];
}

void expect_on_all_ranks(const Floats& values) {
  Floats first = values;
  MPI_Bcast(first.data(), static_cast<int>(first.size()), MPI_FLOAT, 0, MPI_COMM_WORLD);
  EXPECT_TRUE(values == first);
  EXPECT_GT(std::ranges::max(values), 0);
}

class MpiLocalGroup : public ::testing::Test {
 protected:
  void SetUp() override {
    if (world_size() == 1) GTEST_SKIP();
  }
};

TEST_F(MpiLocalGroup, GivesTheMeanOfOneRankPerNodeAndResumes) {
  for (const NodeOf node_of : kTwoNodes) {
    const LabeledComm comm(std::to_string(node_of(world_rank())));
    for (const std::string spec :
         {"dgc(keep=0.01,warmup=2,defaults=plain)", "topk", "qsgd", "efsign"}) {
      Party own(spec, mpi::local_group(comm.get(), spec, model()));
      std::array nodes{Party(spec, 0, 2), Party(spec, 1, 2)};
      for (int step = 0; step < 3; ++step)
        EXPECT_TRUE(own.step(comm.get()) == step_of_nodes(nodes, node_of)) << spec << ", " << step;
      Party resumed(spec, mpi::local_group(comm.get(), spec, model()));
      resumed.state.load(own.state.save());
      EXPECT_TRUE(resumed.step(comm.get()) == step_of_nodes(nodes, node_of)) << spec;
    }
  }
}

TEST_F(MpiLocalGroup, GivesTheSameMeanWhereverTheRanksAre) {
  LocalGroup group{.rank = world_rank(), .nodes = {}, .coders = {0, 0, 0, 0}};
  for (unsigned rank = 0; rank < world_size(); ++rank) group.nodes.push_back(kTwoNodes[0](rank));
  const Floats expected = Party("topk", group).step(MPI_COMM_WORLD);
  for (const NodeOf node_of : kTwoNodes) {
    const LabeledComm comm(std::to_string(node_of(world_rank())));
    EXPECT_TRUE(Party("topk", group).step(comm.get()) == expected);
  }
}

TEST_F(MpiLocalGroup, SlicesOnlyALargeTensorAndBalancesTheOthers) {
  if (world_size() < 4) GTEST_SKIP();
  const NodeOf node_of = [](unsigned rank) { return rank < 2 ? 0U : 1U; };
  const LabeledComm comm(std::to_string(node_of(world_rank())));
  std::vector<LossyTensor> tensors = model();
  tensors.push_back({.name = "embedding", .shape = {1023, 1025}});
  EXPECT_THAT(mpi::local_group(comm.get(), "topk", tensors).coders, ElementsAre(1, 1, 1, 1, 0));
  tensors.back().shape = {1024, 1024};
  EXPECT_THAT(mpi::local_group(comm.get(), "lgc", tensors).coders, Each(0));
  const LocalGroup group = mpi::local_group(comm.get(), "topk", tensors);
  EXPECT_THAT(group.coders, ElementsAre(1, 0, 0, 1, LocalGroup::kSliced));
  EXPECT_EQ(group.slices, 2U);
  std::array nodes{Party("topk", 0, 2, tensors), Party("topk", 1, 2, tensors)};
  EXPECT_TRUE(Party("topk", group, tensors).step(comm.get()) == step_of_nodes(nodes, node_of));
}

TEST_F(MpiLocalGroup, SendsBetweenNodesWhatOneRankOnEachWould) {
  const NodeOf node_of = [](unsigned rank) { return rank % 2; };
  const LabeledComm comm(std::to_string(node_of(world_rank())));
  const std::vector<LossyTensor> tensors{{.name = "w", .shape = {300, 500}}};
  Party own("qsgd", mpi::local_group(comm.get(), "qsgd", tensors), tensors);
  Floats values = own.gradient(world_rank());
  std::uint64_t bytes = mpi::allreduce(own.bucket, values.data(), comm.get()).between_nodes;
  MPI_Allreduce(MPI_IN_PLACE, &bytes, 1, MPI_UINT64_T, MPI_SUM, MPI_COMM_WORLD);
  const Floats one = own.gradient(0);
  const TensorView view{.dtype = DType::f32, .shape = tensors[0].shape, .data = bytes_of(one)};
  const auto alone = static_cast<double>(compress_lossy(view, "qsgd").size());
  EXPECT_NEAR(static_cast<double>(bytes) / 2, alone, 0.05 * alone);
}

TEST_F(MpiLocalGroup, ChangesNothingOnOneNodeOrWithOneRankOnEach) {
  for (const unsigned node : {0U, world_rank()}) {
    const LabeledComm comm(std::to_string(node));
    for (const std::string spec :
         {"dgc(warmup=2,momentum=0.9)", "qsgd", "powersgd", "lgc(warmup=0,learn=2)"}) {
      Party with(spec, mpi::local_group(comm.get(), spec, model()));
      Party without(spec, world_rank(), world_size());
      for (int step = 0; step < 4; ++step)
        EXPECT_TRUE(with.step(comm.get()) == without.step(comm.get())) << spec << ", " << step;
      EXPECT_TRUE(with.state.save() == without.state.save()) << spec;
    }
  }
}

TEST_F(MpiLocalGroup, WorksWhereOnlyEachNodesFirstRankHasTheNetwork) {
  const LabeledComm comm(std::to_string(world_rank() / 2));
  const std::string spec = "lgc(warmup=0,learn=2)";
  const LocalGroup group = mpi::local_group(comm.get(), spec, model());
  Party own(spec, group);
  for (int step = 0; step < 5; ++step) expect_on_all_ranks(own.step(comm.get()));
  if (world_size() == 2) return;
  EXPECT_EQ(own.state.network().empty(), world_rank() % 2 == 1);
  if (world_rank() == 2) own.state.set_network(identity_network());
  EXPECT_THAT(common_error(ErrorKind::transport, [&] { own.step(comm.get()); }),
              ::testing::ContainsRegex("`network .*` on rank 0, `network .*` on rank 2"));
}

TEST_F(MpiLocalGroup, GivesAllRanksTheSameMeanAndDelaysUnderEveryMethod) {
  const LabeledComm comm(std::to_string(world_rank() % 5 / 2));
  for (const Method& method : methods()) {
    if (!is_lossy_method(method.name) || method.uses.find("training") == std::string::npos)
      continue;
    const std::string spec(spec_of(method));
    SCOPED_TRACE(spec);
    Party own(spec, mpi::local_group(comm.get(), spec, model()));
    for (int step = 0; step < 3; ++step) {
      const Floats mean = own.step(comm.get());
      if (own.state.resync_interval() == 0) expect_on_all_ranks(mean);
    }
    float delay = 1;
    for (const LossyDelay& one : own.state.delays()) delay += static_cast<float>(one.steps);
    expect_on_all_ranks({delay});
  }
}

TEST_F(MpiLocalGroup, LeavesAPolicyToEveryRank) {
  const LabeledComm comm(std::to_string(world_rank() / 2));
  const LocalGroup group = mpi::local_group(comm.get(), "auto(method=topk)", model());
  EXPECT_EQ(group.node(), world_rank());
  EXPECT_EQ(group.node_count(), world_size());
}

TEST_F(MpiLocalGroup, FailsOnAllRanksAndThenGoesOn) {
  const LabeledComm comm(std::to_string(world_rank() / 2));
  const bool is_last = world_rank() + 1 == world_size();
  const auto refusal = [&](ErrorKind kind, const char* spec, std::size_t tensors) {
    std::vector<LossyTensor> own = model();
    if (is_last) own.resize(tensors);
    return common_error(kind, [&] { mpi::local_group(comm.get(), is_last ? spec : "topk", own); });
  };
  EXPECT_THAT(refusal(ErrorKind::invalid_argument, "topk(kep=1)", 4),
              HasSubstr(formatted("local_group: rank {}: ", world_size() - 1)));
  EXPECT_THAT(refusal(ErrorKind::transport, "qsgd", 4), HasSubstr("`method qsgd"));
  EXPECT_THAT(refusal(ErrorKind::transport, "topk", 3), HasSubstr("`tensors 3"));

  Party own("topk", mpi::local_group(comm.get(), "topk", model()));
  Floats values = own.gradient(world_rank());
  if (is_last) values[7] = NAN;
  const auto call = [&] { mpi::allreduce(own.bucket, values.data(), comm.get()); };
  EXPECT_THAT(common_error(ErrorKind::invalid_argument, call), HasSubstr("small: element 7"));
  own.state.end_step(false);
  expect_on_all_ranks(own.step(comm.get()));
}

}  // namespace
}  // namespace gradwire::testing
