#include "gradwire/nodes.h"

#include <numeric>

#include <gmock/gmock.h>

#include "exchange/protocol/topology.h"
#include "support/error_testing.h"
#include "support/exchange_testing.h"
#include "support/lossy_testing.h"
#include "support/multiplexer_testing.h"
#include "support/trials_testing.h"

namespace gradwire::testing {
namespace {

using ::testing::HasSubstr;
using NodeList = std::vector<std::uint32_t>;

NodeList even_nodes(unsigned count, unsigned size) {
  NodeList nodes(count * size);
  for (unsigned r = 0; r < nodes.size(); ++r) nodes[r] = r / size;
  return nodes;
}

/// Up to 4 nodes of any sizes; for odd seeds their ranks are not consecutive.
NodeList draw_nodes(std::uint64_t seed) {
  std::mt19937_64 random(seed);
  NodeList nodes(3 + random() % 7);
  const std::uint64_t count = 2 + random() % 3;
  for (std::uint32_t& node : nodes) node = static_cast<std::uint32_t>(7 * (random() % count));
  if (seed % 2 == 0) std::ranges::sort(nodes);
  return nodes;
}

unsigned world_of(const NodeList& nodes) { return static_cast<unsigned>(nodes.size()); }

Bytes expected_sums(DType dtype, const std::vector<Bytes>& inputs, const ExchangeOptions& options) {
  const exchange::Topology topology(options.nodes, world_of(options.nodes));
  if (options.order == SumOrder::gloo)
    return reference(dtype, inputs, SumOrder::gloo, options.mean);
  if (options.order == SumOrder::rank || topology.is_flat())
    return reference(dtype, inputs, SumOrder::rank, options.mean);
  std::vector<Bytes> sums;
  for (unsigned node = 0; node < topology.count(); ++node) {
    std::vector<Bytes> own;
    for (const unsigned r : topology.members(node)) own.push_back(inputs[r]);
    sums.push_back(reference(dtype, own, SumOrder::rank, false));
  }
  // The reference divides by the number of its inputs, and adding -0 changes nothing.
  Bytes zeros(inputs[0].size());
  for (std::size_t at = element_size(dtype); at <= zeros.size(); at += element_size(dtype))
    zeros[at - 1] = 0x80;
  sums.resize(inputs.size(), zeros);
  return reference(dtype, sums, SumOrder::rank, options.mean);
}

enum class Collective : std::uint8_t { all_reduce, reduce_scatter, all_gather };

/// Every posted receive allocates a segment, and here a rank has many peers and little to send.
constexpr std::size_t kClusterSegmentBytes = 65536;

/// Buckets of all ranks on a network that knows their nodes.
class Cluster {
 public:
  Cluster(DType dtype, const std::vector<BucketTensor>& tensors, ExchangeOptions options,
          Collective collective,
          MultiplexerOptions limits = {.segment_bytes = kClusterSegmentBytes},
          std::uint32_t buckets = 1)
      : collective_(collective), network_(with_nodes(std::move(limits), options.nodes)) {
    options.even_shards = collective != Collective::all_reduce;
    for (std::uint32_t b = 0; b < buckets; ++b)
      buckets_.emplace_back(dtype, tensors, world_of(options.nodes), options, b);
  }

  /// `draw(tensors, seed)` gives the values of a rank's tensors.
  template <typename Draw>
  void start(const Draw& draw, SimulatedNetwork::Tamper tamper = nullptr) {
    inputs_.clear();
    for (Ranks& bucket : buckets_) {
      bucket.data.assign(bucket.buckets.size(), {});
      for (Bytes& data : bucket.data)
        while (data.size() < bucket.buckets[0].bytes())
          ByteWriter(data).bytes(draw(bucket.tensors, ++seed_));
      inputs_.push_back(bucket.data);
    }
    const auto start_one = [this](unsigned r, std::size_t b) {
      ExchangeBucket& bucket = buckets_[b].buckets[r];
      Bytes& data = buckets_[b].data[r];
      if (collective_ == Collective::all_reduce) return bucket.two_shot(data, 0);
      return collective_ == Collective::all_gather ? bucket.all_gather(data, 0)
                                                   : bucket.reduce_scatter(data, 0);
    };
    network_.plan(buckets_.size(), start_one, std::move(tamper));
  }

  /// Expects the right bits wherever there is no error; returns the number of errors.
  std::size_t errors() const {
    EXPECT_TRUE(network_.is_finished());
    std::size_t errors = 0;
    for (std::size_t b = 0; b < buckets_.size() && network_.is_finished(); ++b) {
      const Bytes sums = expected_sums(buckets_[b].dtype, inputs_[b], buckets_[b].options);
      for (unsigned r = 0; r < inputs_[b].size(); ++r) {
        const bool failed = network_.exchange(r, b).error().has_value();
        errors += failed ? 1 : 0;
        EXPECT_TRUE(failed || buckets_[b].data[r] == expected(inputs_[b], sums, r)) << "rank " << r;
      }
    }
    return errors;
  }

  SimulatedNetwork& network() { return network_; }
  double bucket_bytes() const { return static_cast<double>(buckets_[0].buckets[0].bytes()); }

 private:
  static SimulatedNetwork with_nodes(MultiplexerOptions limits, const NodeList& nodes) {
    limits.nodes = nodes;
    return {world_of(nodes), limits, 2};
  }

  Bytes expected(const std::vector<Bytes>& inputs, const Bytes& sums, unsigned rank) const {
    if (collective_ == Collective::all_reduce) return sums;
    Bytes result = inputs[rank];
    const std::size_t shard = result.size() / inputs.size();
    for (unsigned r = 0; r < inputs.size(); ++r) {
      const Bytes& source = collective_ == Collective::all_gather ? inputs[r] : sums;
      if (collective_ == Collective::all_gather || r == rank)
        std::copy_n(source.data() + r * shard, shard, result.data() + r * shard);
    }
    return result;
  }

  Collective collective_;
  SimulatedNetwork network_;
  std::deque<Ranks> buckets_;
  std::vector<std::vector<Bytes>> inputs_;
  std::uint64_t seed_ = 0;
};

auto any_values(DType dtype) {
  return [dtype](const std::vector<BucketTensor>& tensors, std::uint64_t seed) {
    return draw_values(dtype, tensors, seed);
  };
}

auto normal_values(DType dtype) {
  return [dtype](const std::vector<BucketTensor>& tensors, std::uint64_t seed) {
    return TensorMaker(seed)(dtype, tensors[0].shape, Content::normal).data;
  };
}

/// The bytes that leave each node, from the wires; the ranks' statistics must say the same.
std::vector<double> leaving(const SimulatedNetwork& network, const NodeList& nodes,
                            std::size_t exchanges = 1) {
  const exchange::Topology topology(nodes, world_of(nodes));
  std::vector<double> bytes(topology.count());
  for (unsigned r = 0; r < nodes.size(); ++r) {
    std::uint64_t sent = 0;
    for (unsigned p = 0; p < nodes.size(); ++p)
      if (nodes[p] != nodes[r]) sent += network.bytes_sent(r, p);
    bytes[topology.node_of(r)] += static_cast<double>(sent);
    for (std::size_t b = 0; b < exchanges; ++b)
      sent -= network.exchange(r, b).stats().between_nodes;
    EXPECT_EQ(sent, 0U);
  }
  return bytes;
}

/// Buckets that a ring over the ranks sends between nodes.
double ring_buckets(const NodeList& nodes, Collective collective) {
  double crossings = 0;
  for (std::size_t r = 0; r < nodes.size(); ++r)
    crossings += nodes[r] != nodes[(r + 1) % nodes.size()] ? 1 : 0;
  const double world = world_of(nodes);
  return crossings * (collective == Collective::all_reduce ? 2 : 1) * (world - 1) / world;
}

TEST(NodeRoutes, GiveTheReferenceBitsWhateverTheLayoutWindowAndTiming) {
  constexpr DType kTypes[] = {DType::f32, DType::bf16, DType::f16, DType::f64};
  for (std::uint64_t seed = 0; seed < trials(210U); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    const DType dtype = kTypes[random() % 4];
    const ExchangeOptions options{
        .compress = {.level = static_cast<int>(random() % 3)},
        .order = static_cast<SumOrder>(random() % 3),
        .mean = random() % 3 != 0,
        .piece_elements = static_cast<std::uint32_t>(5 + random() % 100),
        .nodes = draw_nodes(seed),
    };
    const MultiplexerOptions limits{
        .window_bytes = std::size_t{1} << random() % 15,
        .segment_bytes = std::size_t{256} << random() % 5,
        .coalesce = random() % 4 != 0,
        .threads = random() % 8 == 0 ? 3 : 1,
    };
    const auto tensors = draw_tensors(1 + random() % (seed % 5 == 0 ? 10 : 600), random);
    Cluster cluster(dtype, tensors, options, static_cast<Collective>(seed % 7 % 3), limits, 3);
    for (int step = 0; step < 2; ++step) {
      cluster.start(any_values(dtype));
      cluster.network().run_at_random(seed);
      EXPECT_EQ(cluster.errors(), 0U);
    }
  }
}

TEST(NodeRoutes, AlsoRunAsCollectiveSteps) {
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    const ExchangeOptions options{
        .order = static_cast<SumOrder>(seed % 3),
        .piece_elements = 40,
        .nodes = draw_nodes(seed),
    };
    Ranks ranks(DType::bf16, {{.shape = {70, 31}}}, world_of(options.nodes), options);
    ranks.fill(seed);
    ranks.expected = expected_sums(DType::bf16, ranks.data, options);
    ranks.start(seed % 4 == 0, 0);
    ranks.run(seed);
    ranks.expect_right();
  }
}

// Rank order has to carry sums in f32 and to their owners. So it beats the ring only once coded,
// and its reduce-scatter only together with the all-gather that every sharded front end also makes.
TEST(NodeRoutes, NeverSendMoreBetweenNodesThanARing) {
  constexpr double kFraming = 1.02;
  for (std::uint64_t seed = 0; seed < 36; ++seed) {
    SCOPED_TRACE(seed);
    const auto order = static_cast<SumOrder>(seed / 2 % 3);
    const DType dtype = seed / 6 % 2 == 0 ? DType::bf16 : DType::f32;
    const NodeList nodes = seed < 12 && seed % 2 == 0 ? even_nodes(4, 2) : draw_nodes(seed);
    ExchangeOptions options{.compress = {.level = 0}, .order = order, .nodes = nodes};
    if (order != SumOrder::rank) options.compress.coder = Coder::stored;
    const auto excess = [&](Collective collective) {
      const std::uint64_t rows = collective == Collective::all_reduce ? 32 * nodes.size() : 32;
      Cluster cluster(dtype, {{.shape = {rows, 256}}}, options, collective);
      cluster.start(normal_values(dtype));
      cluster.network().run_in_trips();
      EXPECT_EQ(cluster.errors(), 0U);
      const std::vector<double> bytes = leaving(cluster.network(), nodes);
      return std::reduce(bytes.begin(), bytes.end()) / cluster.bucket_bytes() -
             kFraming * ring_buckets(nodes, collective);
    };
    const double gather = excess(Collective::all_gather);
    EXPECT_LE(gather, 0);
    EXPECT_LE(excess(Collective::all_reduce), 0);
    EXPECT_LE(excess(Collective::reduce_scatter), order == SumOrder::rank ? -gather : 0);
  }
}

TEST(NodeRoutes, SendWhatTheOrderRequiresOnTwoNodesOfFour) {
  const auto buckets_leaving = [](SumOrder order, Collective collective) {
    const ExchangeOptions options{
        .compress = {.coder = Coder::stored},
        .order = order,
        .nodes = even_nodes(2, 4),
    };
    Cluster cluster(DType::f32, {{.shape = {256, 256}}}, options, collective);
    cluster.start(normal_values(DType::f32));
    cluster.network().run_in_trips();
    return std::ranges::max(leaving(cluster.network(), options.nodes)) / cluster.bucket_bytes();
  };
  EXPECT_NEAR(buckets_leaving(SumOrder::gloo, Collective::all_reduce), 1.375, 0.01);
  EXPECT_NEAR(buckets_leaving(SumOrder::gloo, Collective::reduce_scatter), 0.875, 0.01);
  EXPECT_NEAR(buckets_leaving(SumOrder::gloo, Collective::all_gather), 0.5, 0.01);
  EXPECT_NEAR(buckets_leaving(SumOrder::rank, Collective::all_reduce), 1, 0.01);
  EXPECT_NEAR(buckets_leaving(SumOrder::node, Collective::all_reduce), 1, 0.01);
  EXPECT_NEAR(buckets_leaving(SumOrder::node, Collective::reduce_scatter), 0.5, 0.01);
}

TEST(NodeRoutes, PayLatencyPerStepAndUseFewPeers) {
  const NodeList nodes = even_nodes(6, 4);
  const auto trips = [&](std::uint32_t buckets) {
    const ExchangeOptions options{.order = SumOrder::gloo, .piece_elements = 8, .nodes = nodes};
    Cluster cluster(DType::f32, {{.shape = {24, 32}}}, options, Collective::all_reduce,
                    {.segment_bytes = kClusterSegmentBytes}, buckets);
    cluster.start(normal_values(DType::f32));
    const std::size_t count = cluster.network().run_in_trips();
    EXPECT_EQ(cluster.errors(), 0U);
    for (unsigned r = 0; r < nodes.size(); ++r) {
      unsigned peers = 0;
      for (unsigned p = 0; p < nodes.size(); ++p)
        peers += cluster.network().bytes_sent(r, p) > 0 ? 1U : 0U;
      EXPECT_LE(peers, 3 + 5 + 2U);  // its node, its counterparts, and both ends of a chain
    }
    return count;
  };
  EXPECT_LE(trips(20), trips(2) + 1);
}

TEST(NodeRoutes, NoticeDamageToWhatARankForwards) {
  const ExchangeOptions options{.order = SumOrder::gloo, .nodes = even_nodes(2, 2)};
  std::size_t orderly = 0;
  for (std::size_t at = 0;; at += 5) {
    Cluster cluster(DType::f32, {{.shape = {8, 8}}}, options, Collective::all_reduce);
    std::size_t passed = 0;
    cluster.start(normal_values(DType::f32), [&](unsigned from, std::span<std::uint8_t> bytes) {
      if (from != 1) return;
      if (at >= passed && at < passed + bytes.size()) bytes[at - passed] ^= 1U;
      passed += bytes.size();
    });
    try {
      cluster.network().run_at_random(at);
      if (at >= passed) break;
      EXPECT_GT(cluster.errors(), 0U) << "byte " << at;
      ++orderly;
    } catch (const Error& error) {
      EXPECT_STREQ(error.what(), "from rank 1: a message's envelope is damaged");
    }
  }
  EXPECT_GT(orderly, 100U);
}

TEST(NodeRoutes, RefuseAMessageFromARankWithOtherNodes) {
  ExchangeBucket bucket(0, DType::f32, {{.shape = {4}}}, 0, 4, {.even_shards = true});
  Bytes data(bucket.bytes());
  const auto gather = bucket.all_gather(data, 0);
  Multiplexer sender(0, 4, {.nodes = {0, 0, 1, 1}});
  sender.start(*gather);
  while (sender.progress()) {
  }
  const Segment segment = sender.next_send().value_or(Segment());
  Multiplexer receiver(segment.peer, 4, {.nodes = {0, 1, 2, 3}});
  std::ranges::copy(segment.bytes, receiver.post_receive(0).bytes.begin());
  EXPECT_THAT(refusal(ErrorKind::transport, [&] { receiver.received(0); }),
              HasSubstr("disagree on their nodes"));
  EXPECT_THAT(refusal(ErrorKind::invalid_argument, [] { Multiplexer(0, 4, {.nodes = {0, 1}}); }),
              HasSubstr("nodes: 2 given"));
}

/// Lossy means of three steps and two buckets.
class LossyCluster {
 public:
  /// With `coders`, the nodes are local groups.
  LossyCluster(const std::string& spec, const NodeList& nodes, const NodeList& coders = {})
      : network_(world_of(nodes), {.window_bytes = 5000, .segment_bytes = 512, .nodes = nodes}, 3),
        buckets_(nodes.size()) {
    const exchange::Topology topology(nodes, world_of(nodes));
    for (unsigned r = 0; r < nodes.size(); ++r) {
      LossyState& state = coders.empty()
                              ? states_.emplace_back(spec, r, topology.world())
                              : states_.emplace_back(spec, topology.node_of(r), topology.count());
      const LocalGroup group{
          .rank = r,
          .nodes = coders.empty() ? NodeList() : nodes,
          .coders = coders,
      };
      for (std::uint32_t b = 0; b < 2; ++b) {
        const std::vector<LossyTensor> tensors = {
            {.name = formatted("u{}", b), .shape = {128, 96}},
            {.name = formatted("v{}", b), .shape = {45, 35}},
            {.name = formatted("bias{}", b), .shape = {50}, .exact = true},
        };
        buckets_[r].emplace_back(state, b, DType::f32, tensors, group);
      }
    }
  }

  /// Rank r contributes the gradients numbered `sources[r]`. Returns the means, which all share.
  std::vector<Bytes> run(const NodeList& sources, std::uint32_t steps = 3) {
    std::vector<Bytes> means;
    for (std::uint32_t step = 0; step < steps; ++step) {
      std::vector<std::vector<Bytes>> data(sources.size(), std::vector<Bytes>(2));
      network_.plan(2, [&](unsigned r, std::size_t b) {
        const Floats values =
            gradient(buckets_[r][b].bytes() / 4, 100 * step + 10 * sources[r] + b);
        data[r][b].assign(bytes_of(values).begin(), bytes_of(values).end());
        return buckets_[r][b].reduce(data[r][b], step);
      });
      network_.run_at_random(step);
      EXPECT_TRUE(network_.is_finished());
      for (unsigned r = 0; r < sources.size() && network_.is_finished(); ++r) {
        EXPECT_FALSE(network_.exchange(r, 0).error() || network_.exchange(r, 1).error());
        EXPECT_TRUE(data[r] == data[0]);
        states_[r].end_step(true);
      }
      means.insert(means.end(), data[0].begin(), data[0].end());
    }
    return means;
  }

  const SimulatedNetwork& network() const { return network_; }

 private:
  SimulatedNetwork network_;
  std::deque<LossyState> states_;
  std::vector<std::vector<LossyBucket>> buckets_;
};

TEST(NodeRoutes, ChangeNoLossyMean) {
  const NodeList sources{0, 1, 2, 3, 4, 5};
  constexpr const char* kSpecs[] = {
      "topk",    "dgc(way=two_shot,momentum=0.9)", "qsgd", "sign", "powersgd", "thc", "lhc", "lgc",
      "randomk", "lgreco(method=topk,every=2)",
  };
  for (const char* spec : kSpecs) {
    EXPECT_TRUE(LossyCluster(spec, {0, 1, 0, 2, 0, 1}).run(sources) ==
                LossyCluster(spec, NodeList(6)).run(sources))
        << spec;
  }
}

TEST(NodeRoutes, SendALossyBroadcastOncePerNode) {
  const NodeList nodes = even_nodes(2, 4);
  for (const char* spec : {"topk(way=gather)", "qsgd(way=gather)", "lgc(topk_below=0)"}) {
    LossyCluster cluster(spec, nodes);
    cluster.run({0, 1, 2, 3, 4, 5, 6, 7}, 1);
    std::uint64_t to_seven_peers = 0;
    std::uint64_t unicast = 0;
    for (unsigned r = 0; r < 4; ++r) {
      for (std::size_t b = 0; b < 2; ++b) {
        const ExchangeStats& stats = cluster.network().exchange(r, b).stats();
        to_seven_peers += stats.to_owners.sent() + stats.from_owners.sent();
        unicast += stats.from_owners.sent() > 0 ? stats.to_owners.headers : 0;
      }
    }
    // The exempt tensors of lgc go to owners, and so to four ranks of the other node.
    EXPECT_LE(leaving(cluster.network(), nodes, 2)[0], to_seven_peers / 7 + unicast) << spec;
  }
}

// The ranks of a node contribute the same values, and a node has 2^k of them, so its mean is exact.
TEST(LocalGroup, MakesNodesActLikeRanksWhoeverCodes) {
  const NodeList nodes{0, 1, 1, 0, 2, 2};
  for (const char* spec :
       {"topk", "dgc(momentum=0.9)", "qsgd(way=gather)", "powersgd", "efsign(way=gather)"}) {
    const std::vector<Bytes> expected = LossyCluster(spec, {0, 1, 2}).run({0, 1, 2});
    for (const NodeList& coders : {NodeList{0, 0, 0}, NodeList{1, 0, 1}})
      EXPECT_TRUE(LossyCluster(spec, nodes, coders).run(nodes) == expected) << spec;
  }
}

TEST(LocalGroup, RefusesCodersThatANodeLacks) {
  EXPECT_THAT(
      refusal(ErrorKind::invalid_argument, [] { LossyCluster("topk", {0, 0, 1}, {0, 1, 0}); }),
      HasSubstr("0 to 0 allowed"));
  EXPECT_THAT(
      refusal(ErrorKind::invalid_argument, [] { LossyCluster("lgc", {0, 0, 1, 1}, {0, 1, 0}); }),
      HasSubstr("0 to 0 allowed"));
}

TEST(FindNodes, PrefersLabelsThenMachinesThenHosts) {
  const auto find = [](const std::vector<NodeIdentity>& ranks) { return find_nodes(ranks); };
  const auto at = [](std::uint64_t machine, std::uint64_t host, std::uint64_t label = 0) {
    return NodeIdentity{.label = label, .machine = machine, .host = host};
  };
  // A container for each rank; containers that all have one name; hosts on one machine.
  EXPECT_EQ(find({at(9, 1), at(5, 2), at(9, 3), at(5, 4)}), (NodeList{0, 1, 0, 1}));
  EXPECT_EQ(find({at(9, 1), at(9, 1), at(5, 1)}), (NodeList{0, 0, 1}));
  EXPECT_EQ(find({at(9, 4), at(9, 2), at(9, 2)}), (NodeList{0, 1, 1}));
  EXPECT_EQ(find({at(9, 1, 3), at(5, 2, 3), at(5, 2, 1)}), (NodeList{0, 0, 1}));
  EXPECT_THAT(refusal(ErrorKind::invalid_argument, [&] { find({at(9, 1), at(9, 1, 3)}); }),
              HasSubstr("set on rank 1 but not on rank 0"));
}

}  // namespace
}  // namespace gradwire::testing
