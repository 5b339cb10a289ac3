// All-gathers that send how shards differ from what the last one has brought: bits, bytes, ranks
// that keep other versions, failures in between.

#include "base/numeric/counter_random.h"
#include "base/parent_pages.h"
#include "support/allocations_testing.h"
#include "support/exchange_sharded_testing.h"
#include "support/multiplexer_testing.h"

namespace gradwire::testing {
namespace {

constexpr std::uint64_t kHeader = 48;

Ranks keeping(DType dtype, const std::vector<BucketTensor>& shard, unsigned world,
              ExchangeOptions options = {}) {
  options.gather_deltas = true;
  return sharded(dtype, shard, world, options);
}

/// A step of training: one element in `rarity` moves by one or two of its own steps.
void move_values(Ranks& ranks, std::uint32_t rarity, std::uint64_t seed) {
  const std::size_t width = element_size(ranks.dtype);
  for (Bytes& data : ranks.data) {
    for (std::size_t i = 0; i * width < data.size(); ++i) {
      if (random_below(seed, i, rarity) != 0) continue;
      std::uint64_t bits = 0;
      std::memcpy(&bits, &data[i * width], width);
      bits += 1 + (i & 1);
      std::memcpy(&data[i * width], &bits, width);
    }
  }
}

/// Values of other ranks' shards are of no use before a gather.
void forget_others(Ranks& ranks) {
  for (std::size_t r = 0; r < ranks.data.size(); ++r) {
    Bytes& data = ranks.data[r];
    const std::size_t shard = data.size() / ranks.data.size();
    for (std::size_t i = 0; i < data.size(); ++i)
      if (shard == 0 || i / shard != r) data[i] = 0xA5;
  }
}

/// Returns what rank 0 has sent.
WayBytes gather(Ranks& ranks, std::uint32_t step) {
  const Bytes expected = gathered(ranks);
  forget_others(ranks);
  start_all_gather(ranks, step);
  ranks.run(step);
  expect_no_errors(ranks);
  for (const Bytes& data : ranks.data) EXPECT_TRUE(data == expected);
  return ranks.exchanges[0]->stats().from_owners;
}

class DeltaGather : public ::testing::TestWithParam<unsigned> {};

TEST_P(DeltaGather, BringsTheSameBitsAsAnyGather) {
  std::mt19937_64 random(GetParam());
  for (const DType dtype : kFloats) {
    for (const std::uint64_t n : {0, 1, 700, 9001}) {
      SCOPED_TRACE(formatted("{} n {}", dtype_name(dtype), n));
      Ranks ranks = keeping(dtype, draw_tensors(n, random), GetParam(), {.piece_elements = 500});
      ranks.fill(1);  // NaN payloads, subnormals and -0.0 are among these
      gather(ranks, 0);
      for (std::uint32_t step = 1; step < 9; ++step) {
        if (step == 5) ranks.fill(2);  // other weights are loaded
        if (step % 2 == 1) move_values(ranks, step, step);
        gather(ranks, step);
      }
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Ranks, DeltaGather, ::testing::Values(1u, 2u, 3u, 5u));

TEST(DeltaGatherDeathTest, AForkedProcessGathersTheSameBits) {
  Ranks ranks = keeping(kFloats[0], {{.shape = {256, 256}}}, 2);
  ranks.fill(1);
  gather(ranks, 0);
  const auto gather_and_exit = [&ranks] {
    parent_pages::release();
    for (const std::uint32_t step : {1U, 2U}) {
      move_values(ranks, 3, step);
      gather(ranks, step);
    }
    std::_Exit(HasFailure() ? 1 : 0);
  };
  EXPECT_EXIT(gather_and_exit(), ::testing::ExitedWithCode(0), "");
}

TEST(DeltaGatherBytes, AreHeadersWhereNothingHasChanged) {
  Ranks ranks = keeping(DType::bf16, {{{64, 300}}, {{300}}}, 3, {.piece_elements = 6000});
  ranks.fill(1);
  EXPECT_GT(gather(ranks, 0).payload, 2 * 19500u);
  const WayBytes sent = gather(ranks, 1);
  const std::uint64_t messages = 4, parts = 5;  // of 20 rows and the rest; the vector
  EXPECT_EQ(sent.original, 2 * 2 * 19500u);
  EXPECT_EQ(sent.payload, 2 * parts);
  EXPECT_EQ(sent.headers, 2 * messages * kHeader);
}

TEST(DeltaGatherBytes, FollowWhatHasChanged) {
  TensorMaker make(3);
  Ranks ranks = keeping(DType::bf16, {{{400, 500}}}, 2, {.piece_elements = 50'000});
  for (int r = 0; r < 2; ++r)
    ranks.data.push_back(make(DType::bf16, {800, 500}, Content::normal).data);
  const std::uint64_t whole = gather(ranks, 0).sent();
  move_values(ranks, 20, 1);
  const std::uint64_t some = gather(ranks, 1).sent();
  move_values(ranks, 200, 2);
  const std::uint64_t few = gather(ranks, 2).sent();
  EXPECT_GT(whole, 200'000u);
  EXPECT_LT(some, 400'000u * 3 / 100);  // 0.37 bits an element is the entropy of one in 20
  EXPECT_LT(few, some / 5);
}

TEST(DeltaGatherVersions, ARankThatHasLostItsOwnGetsWholeShardsAtOnce) {
  for (unsigned world : {2, 3, 5}) {
    for (unsigned lost = 0; lost < world; ++lost) {
      Ranks ranks =
          keeping(DType::f32, {{{60, 50}}, {{0, 3}}, {{7}}}, world, {.piece_elements = 200});
      ranks.fill(1);
      gather(ranks, 0);
      move_values(ranks, 50, 1);
      ranks.buckets[lost].reset();
      EXPECT_GT(gather(ranks, 1).payload, (world - 1) * 3007u);
      move_values(ranks, 50, 2);
      EXPECT_LT(gather(ranks, 2).payload, (world - 1) * 3007u);
    }
  }
}

/// A damaged body makes its receiver fail, and nobody else if it comes last: then one rank keeps
/// the version before, the others the new one.
TEST(DeltaGatherVersions, AreToldApartAfterAFailure) {
  for (std::uint64_t damaged = 0; damaged < 12; ++damaged) {
    SCOPED_TRACE(formatted("step {}", damaged));
    Ranks ranks = keeping(DType::bf16, {{{12, 200}}}, 3, {.piece_elements = 200});
    ranks.fill(1);
    gather(ranks, 7);
    move_values(ranks, 9, 1);
    const Bytes expected = gathered(ranks);
    const std::vector<Bytes> before = ranks.data;
    start_all_gather(ranks, 8);
    ranks.run(damaged, [&](std::uint64_t id, unsigned from, unsigned to, Bytes& bytes) {
      if (id == damaged && from == 2 && to == 1) bytes.back() ^= 1;
    });
    EXPECT_TRUE(ranks.exchanges[1]->error());
    for (std::size_t r = 0; r < 3; ++r)
      EXPECT_TRUE(ranks.exchanges[r]->error() || ranks.data[r] == expected);
    if (ranks.exchanges[1]->lost()) continue;  // message 0: the connection is gone
    ranks.data = before;
    move_values(ranks, 9, 2);
    gather(ranks, 8);  // nobody has called reset(), and the step's number comes again
    gather(ranks, 9);
    EXPECT_EQ(ranks.exchanges[0]->stats().from_owners.payload, 2 * 12u);
    for (ExchangeBucket& bucket : ranks.buckets) bucket.reset();
    EXPECT_GT(gather(ranks, 10).payload, 2 * 2400u);
  }
}

TEST(DeltaGatherVersions, AFailedRankGoesOnWhereShardsAreSentAgain) {
  Ranks ranks = keeping(DType::f32, {{{40, 50}}}, 3, {.piece_elements = 100});
  ranks.fill(1);
  gather(ranks, 0);
  ranks.buckets[2].reset();
  start_all_gather(ranks, 1);
  ranks.exchanges[1]->cancel(ErrorKind::limit, "no memory");
  ranks.run(1);  // throws if a rank waits for another
  for (const auto& exchange : ranks.exchanges) EXPECT_TRUE(exchange->done() && exchange->error());
  gather(ranks, 2);
}

TEST(DeltaGatherVersions, DifferencesAreRefusedByThoseWhoDoNotKeepThem) {
  const std::vector<BucketTensor> shard = {{{1000}}};
  Ranks ranks = keeping(DType::f32, shard, 2);
  ranks.fill(1);
  ranks.buckets[1] = ExchangeBucket(0, DType::f32, shard, 1, 2, {.even_shards = true});
  start_all_gather(ranks, 0);
  ranks.run(1);
  for (const auto& exchange : ranks.exchanges) EXPECT_TRUE(exchange->error());
  EXPECT_THROW(ExchangeBucket(0, DType::f32, shard, 0, 2, {.gather_deltas = true}), Error);
}

using NodeList = std::vector<std::uint32_t>;

/// Even, uneven and interleaved nodes, a rank alone beside a larger node, and one rank on each.
const std::vector<NodeList> kLayouts = {
    {0, 0, 1, 1}, {0, 0, 0, 1, 1}, {5, 2, 5, 9, 2, 5, 9}, {0, 1, 1, 1}, {0, 1, 2}};

Ranks on_nodes(const NodeList& nodes, std::uint64_t rows = 12, std::uint32_t piece = 500) {
  Ranks ranks = keeping(DType::bf16, {{{rows, 200}}, {{7}}}, static_cast<unsigned>(nodes.size()),
                        {.piece_elements = piece, .nodes = nodes});
  ranks.fill(1);
  return ranks;
}

struct Outcome {
  std::uint64_t between_nodes = 0;
  std::size_t errors = 0;
};

/// A gather on multiplexers. Expects the right bits wherever there is no error.
Outcome multiplex(Ranks& ranks, const NodeList& nodes, std::uint32_t step) {
  const Bytes expected = gathered(ranks);
  forget_others(ranks);
  const auto world = static_cast<unsigned>(nodes.size());
  SimulatedNetwork network(
      world, {.window_bytes = 1 + step % 3 * 4000, .segment_bytes = 4096, .nodes = nodes}, 4);
  network.plan(
      1, [&](unsigned r, std::size_t) { return ranks.buckets[r].all_gather(ranks.data[r], step); });
  network.run_at_random(step);
  EXPECT_TRUE(network.is_finished());
  Outcome outcome;
  for (unsigned r = 0; r < world; ++r) {
    const Exchange& exchange = network.exchange(r, 0);
    outcome.between_nodes += exchange.stats().between_nodes;
    outcome.errors += exchange.error() ? 1 : 0;
    EXPECT_TRUE(exchange.error() || ranks.data[r] == expected) << "rank " << r;
  }
  return outcome;
}

/// What each rank frees with its cache.
std::vector<std::size_t> cached_bytes(Ranks& ranks) {
  std::vector<std::size_t> bytes;
  bytes.reserve(ranks.buckets.size());
  for (ExchangeBucket& bucket : ranks.buckets) {
    const std::size_t before = live_bytes;
    bucket.reset();
    bytes.push_back(before - live_bytes);
  }
  return bytes;
}

TEST(DeltaGatherNodes, KeepOneCopyEach) {
  for (const NodeList& nodes : kLayouts) {
    Ranks ranks = on_nodes(nodes, 100, 8000);
    gather(ranks, 0);
    gather(ranks, 1);
    const std::vector<std::size_t> bytes = cached_bytes(ranks);
    std::map<std::uint32_t, double> by_node;
    for (std::size_t r = 0; r < nodes.size(); ++r)
      by_node[nodes[r]] += static_cast<double>(bytes[r]);
    // The allocator rounds each shard up by a few bytes.
    for (const auto& [node, total] : by_node)
      EXPECT_NEAR(total / static_cast<double>(ranks.buckets[0].bytes()), 1.0, 0.01) << node;
  }
}

TEST(DeltaGatherNodes, ASingleOneKeepsNothing) {
  Ranks ranks = on_nodes({3, 3, 3});
  gather(ranks, 0);
  gather(ranks, 1);
  EXPECT_EQ(cached_bytes(ranks), std::vector<std::size_t>(3, 0));
}

TEST(DeltaGatherNodes, SendBetweenThemWhatRanksWithWholeCopiesSend) {
  for (const NodeList& nodes : kLayouts) {
    Ranks ranks = on_nodes(nodes);
    Ranks whole = keeping(DType::bf16, {{{12, 200}}, {{7}}}, static_cast<unsigned>(nodes.size()),
                          {.piece_elements = 500});
    for (std::uint32_t step = 0; step < 6; ++step) {
      if (step % 2 == 1) move_values(ranks, 20, step);
      whole.data = ranks.data;
      const Outcome outcome = multiplex(ranks, nodes, step);
      EXPECT_EQ(outcome.errors, 0u);
      EXPECT_EQ(outcome.between_nodes, multiplex(whole, nodes, step).between_nodes);
    }
  }
}

TEST(DeltaGatherNodes, RecoverFromTheLossOfAnyRanksCache) {
  for (const NodeList& nodes : kLayouts) {
    Ranks ranks = on_nodes(nodes);
    gather(ranks, 0);
    for (std::uint32_t lost = 0; lost < nodes.size(); ++lost) {
      move_values(ranks, 20, lost);
      ranks.buckets[lost].reset();
      const Outcome repeated = multiplex(ranks, nodes, lost);
      EXPECT_EQ(repeated.errors, 0u);
      EXPECT_LT(multiplex(ranks, nodes, lost).between_nodes, repeated.between_nodes / 4);
      ranks.buckets[lost].reset();
      gather(ranks, lost);
    }
  }
}

TEST(DeltaGatherNodes, NeverPassOnWrongValuesAfterDamage) {
  const NodeList nodes = {0, 0, 0, 1, 1};
  std::size_t failures = 0;
  for (std::uint64_t damaged = 0; damaged < 16; ++damaged) {
    for (const unsigned sender : {1U, 3U}) {
      Ranks ranks = on_nodes(nodes);
      gather(ranks, 0);
      move_values(ranks, 9, 1);
      const Bytes expected = gathered(ranks);
      start_all_gather(ranks, 1);
      ranks.run(damaged, [&](std::uint64_t id, unsigned from, unsigned to, Bytes& bytes) {
        if (id == damaged && from == sender && to == 0 && !bytes.empty()) bytes.back() ^= 1;
      });
      for (std::size_t r = 0; r < nodes.size(); ++r)
        EXPECT_TRUE(ranks.exchanges[r]->error() || ranks.data[r] == expected);
      if (!ranks.exchanges[0]->error() || ranks.exchanges[0]->lost()) continue;
      ++failures;
      move_values(ranks, 9, 2);
      gather(ranks, 2);
    }
  }
  EXPECT_GT(failures, 4u);
}

}  // namespace
}  // namespace gradwire::testing
