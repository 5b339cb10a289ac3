// The shortcuts of lossy exchanges give the bits of the plain computation.
#include <algorithm>

#include "exchange/lossy/sum.h"
#include "exchange/lossy/work.h"
#include "methods/experimental/thc/thc.h"
#include "methods/registry.h"
#include "support/feedback_testing.h"
#include "support/lossy_testing.h"
#include "support/targets_testing.h"

namespace gradwire::testing {
namespace {

constexpr double kGigabit = 125e6;

bool bit_identical(const Floats& a, const Floats& b) {
  return std::ranges::equal(bytes_of(a), bytes_of(b));
}

std::uint64_t payload_sent(const World& ranks) {
  return ranks.exchanges[0]->stats().to_owners.payload;
}

TEST(LossyLink, BandwidthChangesNeitherMeansNorStates) {
  for (const char* spec : {
           "qsgd",
           "qsgd(levels=3,bucket=77)",
           "qsgd(levels=300)",
           "qgz(bits=7,rotation=64)",
           "terngrad",
           "sign",
           "onebit",
           "topk",
           "gennorm",
           "cast",
       }) {
    World smallest(spec, 2);
    World fastest(spec, 2);
    for (const std::uint64_t seed : {10, 20}) {
      smallest.step(seed);
      fastest.step(seed, {.link_bytes_per_s = 100 * kGigabit});
      EXPECT_TRUE(bit_identical(smallest.data[0], fastest.data[0])) << spec;
      EXPECT_EQ(smallest.states[1]->save(), fastest.states[1]->save()) << spec;
    }
  }
}

TEST(LossyLink, EntropyCodesOnlyWhereItSavesTime) {
  Bytes symbols(100000);
  for (std::uint32_t i = 0; i < symbols.size(); ++i)
    symbols[i] = static_cast<std::uint8_t>(4 + mix32(i) % 8);
  EXPECT_TRUE(lossy::entropy_coding_pays(DType::u8, symbols, 0));
  EXPECT_TRUE(lossy::entropy_coding_pays(DType::u8, symbols, kGigabit / 10));
  EXPECT_FALSE(lossy::entropy_coding_pays(DType::u8, symbols, kGigabit));
  std::fill(symbols.begin() + 1000, symbols.end(), 7);  // an embedding with few rows in use
  EXPECT_TRUE(lossy::entropy_coding_pays(DType::u8, symbols, kGigabit));

  World ranks("qsgd", 2);
  ranks.step(1);
  EXPECT_LT(payload_sent(ranks), ranks.n / 2);
  ranks.step(1, {.link_bytes_per_s = kGigabit});
  EXPECT_GT(payload_sent(ranks), ranks.n / 2);
  EXPECT_LT(payload_sent(ranks), ranks.n * 5 / 8);
}

TEST(LossyLink, QuantizersEntropyCodeOnlyWhereTheLinkIsSlowerThanTheCpu) {
  World ranks("qsgd", 2, {{.name = "embedding", .shape = {300, 512}}});
  const auto sent_at = [&](double link_bytes_per_s) {
    for (Floats& values : ranks.data) (values = gradient(2048, 1)).resize(ranks.n);
    ranks.exchange_all({.link_bytes_per_s = link_bytes_per_s});
    return payload_sent(ranks);
  };
  EXPECT_GT(sent_at(kGigabit), ranks.n * 3 / 8);  // Ranges of zeros take 3 bits per element.
  EXPECT_LT(sent_at(kGigabit * 0.7), ranks.n / 20);
  EXPECT_EQ(sent_at(kGigabit * 0.3), sent_at(0));
}

TEST(LossyLink, SlowerLinkNeverGetsLargerMessages) {
  for (const char* spec :
       {"dgc(warmup=0)", "topk", "qsgd", "qsgd(levels=1,bucket=0)", "terngrad", "sign"}) {
    for (const std::uint64_t columns : {3, 8, 20, 70, 300, 5000}) {
      std::uint64_t on_faster_link = UINT64_MAX;
      for (const double link : {100 * kGigabit, kGigabit, kGigabit / 100, 0.0}) {
        World ranks(spec, 2, {{.name = "w", .shape = {4, columns}}});
        ranks.step(1, {.link_bytes_per_s = link});
        EXPECT_LE(payload_sent(ranks), on_faster_link) << spec << ' ' << columns << ' ' << link;
        on_faster_link = payload_sent(ranks);
      }
    }
  }
}

TEST(LossyLink, BitPackedSymbolsAreValidated) {
  const auto decode = [](const Bytes& bytes, bool is_message = true, DType dtype = DType::u8) {
    const std::uint64_t n = 3;
    frame::Span section;
    section.bytes = bytes;
    lossless::Scratch scratch;
    Buffer storage;
    const auto view =
        lossy::read_packed(section, "values", dtype, {&n, 1}, is_message, scratch, storage);
    Floats values(n);
    lossy::restore_range(
        {.form = lossy::ValueForm::levels, .dtype = dtype, .offset = 4, .levels = 4}, view,
        Floats{4}, 0, values);
    return values;
  };
  EXPECT_EQ(decode({2, 4, 0x80, 5}), (Floats{-4, 4, 1}));
  EXPECT_THROW(decode({2, 4, 0x80, 5}, false), Error);
  EXPECT_THROW(decode({2, 4, 0x80, 5, 0}, true, DType::u16), Error);
  // Truncated, too long, invalid widths, a level out of range, nonzero padding.
  for (const Bytes& bytes : std::vector<Bytes>{
           {2},
           {2, 4, 0x80},
           {2, 4, 0x80, 5, 0},
           {2, 0},
           {2, 8, 0, 8, 5},
           {2, 4, 0x90, 5},
           {2, 4, 0x80, 0x15},
       })
    EXPECT_THROW(decode(bytes), Error);
}

TEST(LossyBlocks, SumOfManyRanksEqualsThatOfWholeTensors) {
  const std::uint64_t n = 2 * lossy::kCacheBlock + 77;
  constexpr unsigned kRanks = 9;  // partial sums are stored twice
  for (const char* spec : {"qsgd(bucket=100)", "topk(keep=0.1,defaults=plain)", "cast", "sign"}) {
    const lossy::Pipeline pipeline =
        lossy::parse_method(spec, lossy::Use::training).method->pipeline();
    const std::vector<std::uint64_t> shape{1, n};
    lossy::CoderMemory memory;
    Bytes payload;
    Floats expected(n);
    Floats votes(n);
    for (unsigned r = 0; r < kRanks; ++r) {
      Bytes body;
      lossy::TensorCoder coder(pipeline, "w", shape, r, kRanks);
      encode_tensor(coder, feedback::gradient_of(gradient(n, r)), lossy::CoderStep(),
                    frame::BodyEnd::none, memory, body);
      exchange::append_body(body, payload);
      body.resize(body.size() + 16);
      lossy::Selected sent;
      lossy::decode_body(
          lossy::read_body(ByteSpan(body).first(body.size() - 16), frame::BodyPlace(), UINT64_MAX),
          memory.decode, sent);
      for (std::size_t i = 0; i < sent.values.size(); ++i) {
        expected[sent.all ? i : sent.indices[i]] +=
            pipeline.majority ? std::fabs(sent.values[i]) : sent.values[i];
        if (pipeline.majority) votes[i] += std::copysign(1.0F, sent.values[i]);
      }
    }
    for (std::size_t i = 0; i < n; ++i) expected[i] *= std::copysign(1.0F / kRanks, votes[i]);
    payload.resize(payload.size() + 16);
    ByteReader in(payload);
    Bytes mean(4 * n);
    lossy::TensorCoder coder(pipeline, "w", shape, 0, kRanks);
    exchange::TensorBuffer buffer(DType::f32, n);
    buffer.reset(mean.data());
    const exchange::LossyPart part{.coder = &coder, .buffer = &buffer, .n = n};
    lossy::CoderTeam team(1);
    const exchange::Roles roles({}, kRanks);
    exchange::RoundBuckets buckets;
    const exchange::LossyCall call{
        .tensors = {},
        .team = team,
        .memory = memory,
        .dtype = DType::f32,
        .step = lossy::CoderStep(),
        .place = exchange::Place(),
        .rank = 0,
        .world = kRanks,
        .roles = roles,
        .buckets = buckets,
    };
    exchange::LossySum sum(call, part);
    for (unsigned r = 0; r < kRanks; ++r) sum.add_next(in);
    sum.put_mean(part);
    EXPECT_TRUE(std::ranges::equal(mean, bytes_of(expected))) << spec;
  }
}

/// Two steps of two buckets, the second of which runs in the middle of the first: at its message
/// `interrupt`, or after its last. Returns means and states.
std::vector<Bytes> run_nested_buckets(const char* spec, unsigned world, std::uint64_t interrupt) {
  World ranks(spec, world);
  std::vector<LossyBucket> others;
  others.reserve(world);
  for (const auto& state : ranks.states)
    others.emplace_back(*state, 1, DType::bf16,
                        std::vector<LossyTensor>{{.name = "other", .shape = {70, 90}}});
  std::vector<Bytes> results(2 * world);
  for (std::uint32_t step = 0; step < 2; ++step) {
    std::vector<std::unique_ptr<Exchange>> exchanges;
    std::vector<Exchange*> of_bucket[2];
    for (unsigned i = 0; i < 2 * world; ++i) {
      LossyBucket& bucket = i < world ? ranks.buckets[i] : others[i - world];
      const DType dtype = i < world ? DType::f32 : DType::bf16;
      results[i].resize(bucket.bytes());
      lossy::from_floats(gradient(bucket.bytes() / element_size(dtype), i), dtype, results[i]);
      of_bucket[i / world].push_back(exchanges.emplace_back(bucket.reduce(results[i], step)).get());
    }
    Loopback inner(of_bucket[1], 1);
    Loopback(of_bucket[0], 1, [&](std::uint64_t at, unsigned, unsigned, Bytes&) {
      if (at == interrupt) inner.run();
    }).run();
    inner.run();
    for (const auto& one : exchanges) EXPECT_FALSE(one->error());
    for (const auto& state : ranks.states) state->end_step(true);
  }
  for (const auto& state : ranks.states) results.push_back(state->save());
  return results;
}

TEST(LossyBlocks, InterleavedBucketsDoNotAffectEachOther) {
  for (const char* spec :
       {"dgc(momentum=0.9)", "qsgd", "onebit", "powersgd", "thc", "thc(bits=8,top=255)"}) {
    const auto expected = run_nested_buckets(spec, 2, UINT64_MAX);
    for (std::uint64_t at = 0; at < 6; ++at)
      EXPECT_TRUE(run_nested_buckets(spec, 2, at) == expected) << spec << " at " << at;
  }
}

TEST(LossyTable, TwoRanksSendFourBitsPerValue) {
  World ranks("thc", 2, {{.name = "w", .shape = {401, 1001}}});  // two pieces
  ranks.step(1);
  EXPECT_LT(payload_sent(ranks), ranks.n * 9 / 16);
  // 16 levels over 5.8 deviations: stochastic rounding errs by about 0.39 / sqrt(6) = 0.16.
  const Floats mean = true_mean(ranks.n, 2, 1);
  EXPECT_LT(distance(ranks.data[0], mean), 0.2 * distance(Floats(ranks.n), mean));
}

TEST(LossyTable, ShuffleLookUpsMatchScalarOnes) {
  const PowerBlocks blocks(1128, 1024);
  const Floats values = gradient(blocks.padded(), 1);
  const Floats norms(blocks.count(), 1);  // so that both ends are clipped
  for (const auto& [bits, top] : {std::pair{1U, 1U}, {4, 31}, {5, 32}, {4, 33}, {6, 100}}) {
    const lossy::TableQuantiser quantiser({.bits = bits, .top = top});
    same_on_every_target([&] {
      Bytes indices(values.size());
      Bytes entries(values.size());
      Bytes sums(values.size());
      quantiser.quantise(values, blocks, norms, {.seed = 7}, indices);
      quantiser.quantise_to_entries(values, blocks, norms, {.seed = 7}, entries);
      quantiser.add_byte_entries(indices, sums);
      EXPECT_EQ(sums, entries);
      return indices;
    });
  }
}

TEST(LossySelect, TopKOfMostlyZerosTakesTheFirstZeros) {
  Floats values(300000);
  values[1] = values[200000] = -1;
  on_every_target([&] {
    lossy::SidcoState state;
    lossy::SelectScratch scratch;
    lossy::Indices indices;
    lossy::Indices expected(3000);
    std::iota(expected.begin(), expected.end(), 0U);
    expected.back() = 200000;
    for (const auto selector : {lossy::Selector::top_k, lossy::Selector::sampled_top_k}) {
      lossy::select(values, {.selector = selector, .count = 3000}, state, scratch, indices);
      EXPECT_EQ(indices, expected);
    }
  });
}

TEST(LossyFeedback, MomentumThatWouldOverflowIsRefusedAfterALoad) {
  feedback::Feedback first({.kind = feedback::FeedbackKind::dgc}, "w", {1});
  feedback::Feedback loaded = first;
  ASSERT_TRUE(add_to(first, Floats{3.3e38F}));
  first.subtract(0, Floats{3.3e38F});
  loaded.load(saved(first));
  EXPECT_FALSE(add_to(first, Floats{6e37F}));
  EXPECT_FALSE(add_to(loaded, Floats{6e37F}));
}

}  // namespace
}  // namespace gradwire::testing
