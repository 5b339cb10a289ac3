// LossyBucket::reduce_scatter on simulated networks, and the lossy threads for ThreadSanitizer.
#include "support/lossy_testing.h"
#include "support/multiplexer_testing.h"

namespace gradwire::testing {
namespace {

using Nodes = std::vector<std::uint32_t>;

/// 12 n elements, so that shards of 2, 3, 4 and 6 ranks end inside rows and quantizer buckets.
std::vector<LossyTensor> model_of(std::uint64_t rows) {
  return {
      {.name = "bias", .shape = {45}},
      {.name = "empty", .shape = {0, 3}},
      {.name = "weight", .shape = {12 * rows, 101}},
      {.name = "head", .shape = {21, 30}},
      {.name = "padding", .shape = {9}, .exact = true},
  };
}

/// All ranks of a method. `nodes` are numbered in the order of their first ranks.
class ShardedRanks {
 public:
  ShardedRanks(const std::string& spec, unsigned world, const Nodes& nodes = {},
               std::uint64_t rows = 10, int threads = 1)
      : world_(world), n_(count(model_of(rows))), data_(world), nodes_(nodes) {
    const std::vector<LossyTensor> tensors = model_of(rows);
    states_.reserve(world);
    for (unsigned r = 0; r < world; ++r) {
      const LocalGroup group{.rank = r, .nodes = nodes, .coders = Nodes(tensors.size(), 0)};
      states_.emplace_back(spec, nodes.empty() ? r : nodes[r],
                           nodes.empty() ? world : std::ranges::max(nodes) + 1, threads);
      buckets_.emplace_back(states_[r], 0, DType::f32, tensors, group);
      given_.push_back(gradient(n_, r));
    }
  }

  /// The ranks' shards of the mean, joined.
  Floats step(bool scatters = true) {
    SimulatedNetwork network(world_, {.nodes = nodes_}, 2);
    data_ = given_;
    network.plan(1, [&](unsigned r, std::size_t /*index*/) {
      const std::span bytes(reinterpret_cast<std::uint8_t*>(data_[r].data()), sizeof(float) * n_);
      return scatters ? buckets_[r].reduce_scatter(bytes, 0) : buckets_[r].reduce(bytes, 0);
    });
    network.run_at_random(1);
    EXPECT_TRUE(network.is_finished());
    Floats joined;
    errors_.clear();
    sent_ = network.bytes_sent();
    between_nodes_ = 0;
    for (unsigned r = 0; r < world_; ++r) {
      if (const auto& error = network.exchange(r, 0).error()) errors_ += error->what();
      between_nodes_ += network.exchange(r, 0).stats().between_nodes;
      const auto shard = std::span(data_[r]).subspan(r * n_ / world_, n_ / world_);
      joined.insert(joined.end(), shard.begin(), shard.end());
    }
    for (LossyState& state : states_) state.end_step(errors_.empty());
    return joined;
  }

  /// Of the average of so many steps' results, relative to the norm of the true mean.
  double error_of(unsigned steps) {
    const Floats expected = true_mean(n_, world_, 0);
    std::vector<double> difference(expected.begin(), expected.end());
    for (unsigned k = 0; k < steps; ++k) {
      const Floats found = step();
      EXPECT_EQ(errors_, "");
      for (std::size_t i = 0; i < n_; ++i) difference[i] -= double{found[i]} / steps;
    }
    const auto squares = [](const auto& x) {
      return std::inner_product(x.begin(), x.end(), x.begin(), 0.0);
    };
    return std::sqrt(squares(difference) / squares(expected));
  }

  Floats& given(unsigned rank) { return given_[rank]; }
  const LossyState& state(unsigned rank) const { return states_[rank]; }
  const std::string& errors() const { return errors_; }
  /// Over the bytes of the bucket.
  double sent() const { return static_cast<double>(sent_) / (4 * static_cast<double>(n_)); }
  double between_nodes() const {
    return static_cast<double>(between_nodes_) / (4 * static_cast<double>(n_));
  }

 private:
  unsigned world_;
  std::size_t n_;
  std::vector<Floats> given_, data_;
  Nodes nodes_;
  std::vector<LossyState> states_;
  std::vector<LossyBucket> buckets_;
  std::string errors_;
  std::uint64_t sent_ = 0, between_nodes_ = 0;
};

TEST(LossyReduceScatter, EachRankGetsTheMeanOfItsShard) {
  const std::vector<std::pair<unsigned, Nodes>> layouts{
      {1, {}},           {2, {}},           {3, {}},
      {2, {0, 0}},       {3, {0, 1, 2}},    {3, {0, 0, 1}},
      {4, {0, 0, 1, 1}}, {4, {0, 1, 1, 0}}, {6, {0, 0, 1, 1, 2, 2}},
  };
  for (const auto& [world, nodes] : layouts) {
    SCOPED_TRACE(::testing::PrintToString(nodes));
    // Only f32 sums round, in another order than the reference's.
    EXPECT_LT(ShardedRanks("cast(values=f32)", world, nodes).error_of(1), 1e-6);
    // A step of 1/127 of the largest value, which is under 5 times the RMS.
    for (const char* spec : {"qsgd(levels=127)", "qgz(bits=8,rotation=32)"})
      EXPECT_LT(ShardedRanks(spec, world, nodes).error_of(1), 5.0 / 127) << spec;
  }
}

TEST(LossyReduceScatter, StochasticRoundingIsUnbiasedAndKeepsNoState) {
  ShardedRanks ranks("qsgd", 4, {0, 0, 1, 1});
  const double single = ranks.error_of(1);
  EXPECT_NEAR(ranks.error_of(16) / single, 0.25, 0.03);  // independent errors: 1 / sqrt(16)
  EXPECT_LT(ranks.state(0).save().size(), 400U);
}

TEST(LossyReduceScatter, ErrorFeedbackMakesUpForABias) {
  // The sum over the steps lacks only the last residual.
  ShardedRanks ranks("qsgd(rounding=nearest,feedback=true)", 3);
  const double single = ranks.error_of(1);
  EXPECT_LT(ranks.error_of(16), single * 2 / 16);
}

TEST(LossyReduceScatter, QuantizersSendEachShardOnce) {
  // In f32, W ranks send W - 1 buckets in all, and two nodes one bucket between them. qsgd has at
  // most 4 bits for 32 and a scale for 512 values, which is 0.127 without headers.
  ShardedRanks flat("qsgd", 4, {}, 100);
  flat.step();
  EXPECT_LT(flat.sent() / 3, 0.14);
  ShardedRanks nodes("qsgd", 4, {0, 0, 1, 1}, 100);
  nodes.step();
  EXPECT_GT(nodes.between_nodes(), 0);
  EXPECT_LT(nodes.between_nodes(), 0.14);
}

TEST(LossyReduceScatter, OtherMethodsKeepTheirShardOfAnAllReduce) {
  for (const Nodes& nodes : {Nodes(), Nodes{0, 0, 1, 1}}) {
    for (const char* spec : {"topk", "powersgd", "thc", "lgreco", "qsgd\ntopk\thead"}) {
      ShardedRanks scattered(spec, 4, nodes);
      ShardedRanks reduced(spec, 4, nodes);
      for (int k = 0; k < 2; ++k) EXPECT_EQ(scattered.step(), reduced.step(false)) << spec;
      EXPECT_EQ(scattered.errors(), "");
    }
  }
}

TEST(LossyReduceScatter, AGradientThatIsNotFiniteEndsTheStepWithAnError) {
  for (const Nodes& nodes : {Nodes(), Nodes{0, 0, 1, 1}}) {
    for (unsigned rank = 0; rank < 4; ++rank) {
      ShardedRanks ranks("qsgd", 4, nodes);
      ranks.given(rank)[100] = INFINITY;
      ranks.step();
      EXPECT_NE(ranks.errors().find("weight: element 55 "), std::string::npos) << ranks.errors();
      ranks.given(rank)[100] = 0;
      ranks.step();
      EXPECT_EQ(ranks.errors(), "");
    }
  }
}

TEST(LossyReduceScatter, InvalidCallsAreRefused) {
  expect_error(ErrorKind::invalid_argument, "not 5 equal shards",
               [] { ShardedRanks("qsgd", 5).step(); });
  expect_error(ErrorKind::invalid_argument, "different mean",
               [] { ShardedRanks("sgc", 2).step(); });
}

TEST(LossyThreads, ResultsAreThoseOfOneThread) {
  for (const char* spec : {"qsgd(feedback=true)", "onebit", "topk(way=two_shot)", "powersgd"}) {
    ShardedRanks one(spec, 2, {}, 220, 1);
    ShardedRanks three(spec, 2, {}, 220, 3);
    for (const bool scatters : {false, true})
      EXPECT_EQ(one.step(scatters), three.step(scatters)) << spec;
    EXPECT_EQ(three.errors(), "");
    EXPECT_EQ(one.state(1).save(), three.state(1).save()) << spec;
  }
}

}  // namespace
}  // namespace gradwire::testing
