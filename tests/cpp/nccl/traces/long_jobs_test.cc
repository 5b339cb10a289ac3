// The history's policies over the whole life of simulated jobs.
#include <gtest/gtest.h>

#include "traces/simulation.h"

namespace gradwire::traces {
namespace {

constexpr std::uint64_t kSmallModelBytes = std::uint64_t{32} << 20U;

class NcclLongJob : public ::testing::TestWithParam<const char*> {};

INSTANTIATE_TEST_SUITE_P(Kinds, NcclLongJob,
                         ::testing::Values("fsdp", "zero3", "lora", "dpo", "rl"),
                         [](const auto& kind) { return std::string(kind.param); });

TEST_P(NcclLongJob, StaysCloseToTheOracleInFlatMemory) {
  const std::string_view kind = GetParam();
  const Result result = simulate({
      .kind = kind,
      .weight_bytes = kind == "dpo" ? kSmallModelBytes / 2 : kSmallModelBytes,
      .steps = kind == "rl" || kind == "fsdp" ? 2000U : 1000U,
      .evaluation_interval = 50,
      .checkpoint_interval = 200,
      .pause_interval = 330,
      .swap_interval = 700,
  });
  EXPECT_LT(result.over_oracle, 1.05);
  EXPECT_LT(result.memory, 1.15);
  EXPECT_LT(result.demand, 1.15);
  EXPECT_LT(result.index_bytes, 6'000'000U);
}

TEST_P(NcclLongJob, UsesHalfTheMemoryWellAndEstimatesTheWhole) {
  const Job job{
      .kind = GetParam(),
      .weight_bytes = kSmallModelBytes,
      .steps = 80,
      .micro_batches = 2,
      .evaluation_interval = 10,
      .checkpoint_interval = 25,
      .swap_interval = 55,
  };
  const std::uint64_t half = recurring_bytes(job) / 2;
  const Result result = simulate(job, {.sender = half, .receiver = half});
  EXPECT_LT(result.over_oracle, 1.25);
  EXPECT_GE(result.demand, 1);
  EXPECT_LT(result.demand, 1.2);
}

TEST(NcclTraces, ABroadcastBeyondTheDenseSamplesGainsInFullAtItsThirdTime) {
  constexpr std::uint64_t kBytes = 2'000'000'000;
  const Result result = simulate({.kind = "rl", .weight_bytes = kBytes, .steps = 4});
  EXPECT_GT(result.steps[2].as_deltas, 0.999 * result.steps[2].bytes);
  EXPECT_LT(result.index_bytes, kBytes / 80);
}

TEST(NcclTraces, F16AtAHighLearningRateKeepsTheGainOfItsBackwardGather) {
  const Result result = simulate({.kind = "f16", .weight_bytes = kSmallModelBytes, .steps = 50});
  EXPECT_LT(result.over_oracle, 1.05);
  EXPECT_LT(result.memory, 1.15);
}

TEST(NcclTraces, GradientsTakeAFixedAmountOfMemory) {
  const Result result = simulate({.kind = "ddp", .weight_bytes = 8'000'000'000, .steps = 10});
  EXPECT_EQ(result.peak_memory, 0);
  EXPECT_LT(result.index_bytes, 5'000'000U);
}

}  // namespace
}  // namespace gradwire::traces
