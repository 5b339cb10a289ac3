#include "nccl/coding/causes.h"

#include <random>

#include <gtest/gtest.h>

#include "nccl/reporting/totals.h"

namespace gradwire::nccl {
namespace {

using history::Reason;
using transport::SentAs;

Cause cause_of_run(Reason miss, SentAs sent_as, DType dtype = DType::bf16,
                   std::size_t percent = 67) {
  const WholeBlocks run{.sent_as = sent_as, .dtype = dtype, .bytes = 100, .payload_bytes = percent};
  return cause_of_whole(cause_of(miss), run);
}

TEST(NcclCauses, AMissOfTheHistoryOutranksOneOfCompressionUnlessTheDataIsNew) {
  EXPECT_EQ(cause_of_run(Reason::no_memory, SentAs::faster_uncoded), cause_of(Reason::no_memory));
  EXPECT_EQ(cause_of_run(Reason::not_repeated, SentAs::faster_uncoded), Cause::fast_link);
  EXPECT_EQ(cause_of_run(Reason::not_repeated, SentAs::coded), cause_of(Reason::not_repeated));
}

TEST(NcclCauses, SkippedDeltasAreNamedUnlessCompressionWasSkippedToo) {
  EXPECT_EQ(cause_of_run(Reason::deltas_too_slow, SentAs::faster_uncoded), Cause::fast_link);
  EXPECT_STREQ(name_of(cause_of_run(Reason::deltas_too_slow, SentAs::coded)), "deltas_too_slow");
}

TEST(NcclCauses, F32IsNamedOnlyWhereBf16WouldBeSmaller) {
  EXPECT_EQ(cause_of_run(Reason::not_repeated, SentAs::coded, DType::f32, 83), Cause::new_f32);
  EXPECT_EQ(cause_of_run(Reason::not_repeated, SentAs::coded, DType::f32, 34),
            cause_of(Reason::not_repeated));
  EXPECT_EQ(cause_of_run(Reason::changed_too_much, SentAs::coded, DType::f32, 83),
            Cause::weights_in_f32);

  std::mt19937 random(1);  // NOLINT(*-msc32-c,*-msc51-cpp,*-random-generator-seed)
  std::normal_distribution<float> normal(0, 0.02F);
  std::vector<float> weights(8192);
  for (float& weight : weights) weight = normal(random);
  const ByteSpan block = bytes_of(std::span(weights));
  EXPECT_EQ(cause_of_delta(block, block.size() * 3 / 4), Cause::weights_in_f32);
  EXPECT_EQ(cause_of_delta(block, block.size() / 10), Cause::deltas);
}

TEST(NcclRecentTraffic, IsTheLaterHalfOrTheLastTenMinutesAndOutlastsAPause) {
  constexpr std::uint64_t kPerSecond = 1'000'000;
  RecentTraffic recent;
  Totals totals;
  const auto run = [&](int seconds, std::uint64_t bytes_per_second) {
    Totals result;
    for (int i = 0; i < seconds; ++i) {
      totals.sent_bytes += bytes_per_second;
      result = recent.update(totals);
    }
    return result.sent_bytes;
  };
  EXPECT_EQ(run(1, kPerSecond), kPerSecond);
  EXPECT_EQ(run(99, kPerSecond), 50 * kPerSecond);
  EXPECT_EQ(run(5000, 0), 50 * kPerSecond);
  EXPECT_EQ(run(5000, kPerSecond), 599 * kPerSecond);
}

}  // namespace
}  // namespace gradwire::nccl
