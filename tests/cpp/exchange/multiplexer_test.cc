#include "support/exchange_testing.h"
#include "support/lossy_testing.h"
#include "support/multiplexer_testing.h"

namespace gradwire::testing {
namespace {

std::deque<Ranks> filled_buckets(std::size_t count, unsigned world, const ExchangeOptions& options,
                                 DType dtype = DType::f32, std::uint64_t rows = 60) {
  std::deque<Ranks> buckets;
  for (std::uint32_t b = 0; b < count; ++b) {
    const std::vector<BucketTensor> tensors = {{.shape = {rows, 33 + b % 5}}, {.shape = {7}}};
    buckets.emplace_back(dtype, tensors, world, options, b).fill(b);
  }
  return buckets;
}

SimulatedNetwork::Starter all_reduces(std::deque<Ranks>& buckets, bool gather) {
  return [&buckets, gather](unsigned r, std::size_t b) {
    ExchangeBucket& bucket = buckets[b].buckets[r];
    return gather ? bucket.gather_merge(buckets[b].data[r], 0)
                  : bucket.two_shot(buckets[b].data[r], 0);
  };
}

/// Expects the right bits wherever there is no error; returns the number of errors.
std::size_t failed_exchanges(const SimulatedNetwork& network, const std::deque<Ranks>& buckets) {
  EXPECT_TRUE(network.is_finished());
  std::size_t errors = 0;
  for (std::size_t b = 0; b < buckets.size() && network.is_finished(); ++b) {
    for (unsigned r = 0; r < buckets[b].data.size(); ++r) {
      const bool failed = network.exchange(r, b).error().has_value();
      errors += failed ? 1 : 0;
      EXPECT_TRUE(failed || buckets[b].data[r] == buckets[b].expected) << b << " on rank " << r;
    }
  }
  return errors;
}

TEST(Multiplexer, GivesTheReferenceBitsWhateverTheWindowAndTiming) {
  constexpr DType kTypes[] = {DType::f32, DType::bf16, DType::f16, DType::f64};
  for (std::uint64_t seed = 0; seed < 120; ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    const auto world = static_cast<unsigned>(1 + random() % 4);
    ExchangeOptions options{
        .compress = {.level = static_cast<int>(random() % 3)},
        .order = random() % 2 == 0 ? SumOrder::gloo : SumOrder::rank,
        .piece_elements = static_cast<std::uint32_t>(20 + random() % 300),
    };
    if (seed % 3 == 2) {
      options.roles.assign(world, Role::worker);
      options.roles.back() = Role::both;
    }
    std::deque<Ranks> buckets = filled_buckets(4, world, options, kTypes[random() % 4], 12);
    const MultiplexerOptions limits{
        .window_bytes = std::size_t{1} << random() % 15,
        .segment_bytes = std::size_t{256} << random() % 5,
        .coalesce = random() % 4 != 0,
        .threads = random() % 4 == 0 ? 3 : 1,
    };
    SimulatedNetwork network(world, limits, 1 + random() % 4);
    network.plan(buckets.size(), all_reduces(buckets, seed % 3 == 0));
    network.run_at_random(seed);
    EXPECT_EQ(failed_exchanges(network, buckets), 0U);
  }
}

TEST(Multiplexer, TripsDoNotGrowWithPiecesAndBuckets) {
  for (const bool gather : {true, false}) {
    for (const std::size_t count : {3U, 60U}) {
      std::deque<Ranks> buckets =
          filled_buckets(count, 3, {.compress = {.level = 0}, .piece_elements = 20}, DType::f32, 6);
      SimulatedNetwork network(3, MultiplexerOptions(), 4);
      network.plan(count, all_reduces(buckets, gather));
      // One per phase, and one as this network completes a send only when it arrives.
      EXPECT_LE(network.run_in_trips(), gather ? 3U : 5U);
      EXPECT_EQ(failed_exchanges(network, buckets), 0U);
    }
  }
}

TEST(Multiplexer, FillsItsWindowAcrossBucketsAndNoMoreWhileAPeerStalls) {
  constexpr std::size_t kWindow = 40000;
  constexpr std::size_t kMessage = 2100;  // 500 stored values with headers
  std::deque<Ranks> buckets =
      filled_buckets(30, 2, {.compress = {.coder = Coder::stored}, .piece_elements = 500});
  SimulatedNetwork network(2, {.window_bytes = kWindow, .segment_bytes = 4096}, 200);
  network.plan(buckets.size(), all_reduces(buckets, true));
  network.run_in_trips(1);
  EXPECT_GE(network.bytes_sent(), kWindow - kMessage);
  EXPECT_LE(network.bytes_sent(), kWindow + kMessage);
  network.run_in_trips();
  EXPECT_EQ(failed_exchanges(network, buckets), 0U);
}

TEST(Multiplexer, NoticesAnyDamagedByte) {
  std::size_t broken = 0;
  std::size_t orderly = 0;
  std::deque<Ranks> buckets =
      filled_buckets(3, 3, {.compress = {.level = 0}, .piece_elements = 70}, DType::f32, 6);
  const std::vector inputs{buckets[0].data, buckets[1].data, buckets[2].data};
  for (std::size_t at = 0; at < 1500; at += at < 64 ? 1 : 7) {
    for (std::size_t b = 0; b < buckets.size(); ++b) buckets[b].data = inputs[b];
    SimulatedNetwork network(3, {.segment_bytes = at % 2 == 0 ? 256U : 4096U}, 2);
    std::size_t passed = 0;
    network.plan(3, all_reduces(buckets, true), [&](unsigned from, std::span<std::uint8_t> bytes) {
      if (from != 1) return;
      if (at >= passed && at < passed + bytes.size()) bytes[at - passed] ^= 16U;
      passed += bytes.size();
    });
    try {
      network.run_at_random(at);
      EXPECT_GT(failed_exchanges(network, buckets), 0U) << "byte " << at;
      ++orderly;
    } catch (const Error& error) {
      EXPECT_STREQ(error.what(), "from rank 1: a message's envelope is damaged");
      ++broken;
    }
  }
  EXPECT_GE(broken, 16U);
  EXPECT_GT(orderly, broken);
}

/// Gradients and states of all ranks after three steps of three buckets.
std::vector<Bytes> lossy_outcome(const std::string& spec, unsigned world, bool multiplexed) {
  std::deque<LossyState> states;
  std::vector<std::vector<LossyBucket>> buckets(world);
  for (unsigned r = 0; r < world; ++r) {
    LossyState& state = states.emplace_back(spec, r, world);
    for (std::uint32_t b = 0; b < 3; ++b) {
      std::vector<LossyTensor> tensors = {{.name = formatted("w{}", b), .shape = {45 - b, 35}}};
      if (b == 0) tensors.push_back({.name = "bias", .shape = {50}, .exact = true});
      buckets[r].emplace_back(state, b, DType::f32, tensors);
    }
  }
  SimulatedNetwork network(world, {.window_bytes = 5000, .segment_bytes = 512}, 3);
  std::vector<Bytes> outcome(9 * world);
  for (std::uint32_t step = 0; step < 3; ++step) {
    const auto start = [&](unsigned r, std::size_t b) {
      const std::size_t k = (3 * step + b) * world + r;
      const Floats values = gradient(buckets[r][b].bytes() / 4, k);
      outcome[k].assign(bytes_of(values).begin(), bytes_of(values).end());
      return buckets[r][b].reduce(outcome[k], step);
    };
    network.plan(multiplexed ? 3 : 0, start);
    network.run_at_random(step);
    EXPECT_TRUE(network.is_finished());
    for (std::size_t b = 0; b < 3 && !multiplexed; ++b) {
      std::vector<std::unique_ptr<Exchange>> exchanges(world);
      for (unsigned r = 0; r < world; ++r) exchanges[r] = start(r, b);
      run_all(exchanges, step);
    }
    for (LossyState& state : states) state.end_step(true);
  }
  for (LossyState& state : states) {
    outcome.push_back(state.save());
    for (const LearningSample& sample : samples_of(state))
      outcome.emplace_back(bytes_of(sample.values).begin(), bytes_of(sample.values).end());
  }
  return outcome;
}

TEST(Multiplexer, InterleavedLossyBucketsEqualOneAfterTheOther) {
  for (const char* spec : {
           "topk",
           "dgc(momentum=0.9)",
           "sidco",
           "randomk",
           "qsgd",
           "qgz",
           "onebit(dense_below=0)",
           "gennorm",
           "thc",
           "lhc",
           "powersgd",
           "acpsgd",
           "lgc(start=0)",
       }) {
    for (const unsigned world : {2U, 3U})
      EXPECT_TRUE(lossy_outcome(spec, world, true) == lossy_outcome(spec, world, false)) << spec;
  }
}

TEST(Multiplexer, RefusesMisuse) {
  constexpr ErrorKind kKind = ErrorKind::invalid_argument;
  expect_error(kKind, "window_bytes", [] { return Multiplexer(0, 2, {.window_bytes = 0}); });
  expect_error(kKind, "segment_bytes", [] { return Multiplexer(0, 2, {.segment_bytes = 9}); });
  Multiplexer multiplexer(0, 2);
  expect_error(kKind, "no send", [&] { multiplexer.sent(1); });
  expect_error(kKind, "no receive", [&] { multiplexer.received(1); });
  expect_error(kKind, "rank 2 of 2", [&] { multiplexer.post_receive(2); });
  std::deque<Ranks> buckets = filled_buckets(1, 3, {});
  const std::unique_ptr<Exchange> exchange = all_reduces(buckets, true)(0, 0);
  multiplexer.start(*exchange);
  expect_error(kKind, "3 ranks", [&] { multiplexer.progress(); });
}

}  // namespace
}  // namespace gradwire::testing
