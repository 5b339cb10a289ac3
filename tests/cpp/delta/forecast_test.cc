// Deltas of tensors that have changed nearly everywhere, and the forecast of their size.
#include "delta/forecast.h"

#include <cstring>
#include <functional>

#include <gtest/gtest.h>

#include "base/numeric/counter_random.h"
#include "gradwire/delta.h"
#include "support/targets_testing.h"

namespace gradwire::delta {
namespace {

constexpr std::array<std::uint64_t, 2> kMatrix{600, 701};

/// Roughly normal, with a standard deviation of 0.02.
float bell(std::uint64_t seed, std::size_t i) {
  const std::uint64_t bits = random_bits(seed, i);
  const std::uint64_t sum =
      (bits & 0xffffU) + (bits >> 16U & 0xffffU) + (bits >> 32U & 0xffffU) + (bits >> 48U);
  return (static_cast<float>(sum) - 131070.F) * (0.02F / 37837.F);
}

/// Weights in f32 or bf16, whose rows have moved by a share of their standard deviation.
struct MovedWeights {
  DType dtype;
  Bytes before, after;

  MovedWeights(DType type, const std::function<float(std::size_t)>& share_of_row) : dtype(type) {
    const std::size_t width = element_size(dtype);
    const std::size_t rows = kMatrix[0];
    const std::size_t columns = kMatrix[1];
    before.resize(rows * columns * width);
    after.resize(before.size());
    const auto put = [=](float value, std::uint8_t* to) {
      std::memcpy(to, reinterpret_cast<const char*>(&value) + sizeof value - width, width);
    };
    for (std::size_t row = 0; row < rows; ++row) {
      const float share = share_of_row(row);
      for (std::size_t i = row * columns; i < (row + 1) * columns; ++i) {
        const float weight = bell(1, i);
        put(weight, &before[i * width]);
        put(weight + share * bell(2, i), &after[i * width]);
      }
    }
  }

  TensorView view() const { return {.dtype = dtype, .shape = kMatrix, .data = after}; }
  Versions versions() const {
    return {.dtype = dtype, .dims = kMatrix, .reference = before, .result = after};
  }

  /// With rules that are fitted to whole chunks, unless others are given.
  double body_bytes(Rules* rules = nullptr) const {
    Versions given = versions();
    given.shared_rules = rules;
    EncodeMemory memory;
    Bytes body;
    write_body(given, 1, frame::BodyEnd::none, 0, memory, body);
    return static_cast<double>(body.size());
  }
};

TEST(DeltaForecast, IsWithinTwoPercentOfTheDelta) {
  for (const DType dtype : {DType::bf16, DType::f32}) {
    for (const float share : {0.01F, 0.3F}) {
      const MovedWeights weights(dtype, [=](std::size_t) { return share; });
      Forecast forecast = forecast_dense(weights.versions(), kFineSampling).value_or(Forecast());
      EXPECT_NEAR(forecast.bytes / weights.body_bytes(&forecast.rules), 1, 0.02) << share;
    }
  }
}

TEST(DeltaForecast, RulesOutAReferenceThatIsTooDistant) {
  const MovedWeights weights(DType::bf16, [](std::size_t) { return 0.6F; });
  const Bytes exact = compress(weights.view());
  const Forecast rough = forecast_dense(weights.versions(), kRoughSampling).value_or(Forecast());
  EXPECT_TRUE(rough.is_no_gain_over(exact.size()));
  DeltaReport report;
  EXPECT_EQ(compress_delta(weights.view(), weights.before, {.threads = 2}, &report), exact);
  std::uint64_t changed = 0;
  for (std::size_t at = 0; at < weights.after.size(); at += 2)
    changed +=
        load<std::uint16_t>(&weights.before[at]) != load<std::uint16_t>(&weights.after[at]) ? 1 : 0;
  EXPECT_EQ(report.changed, changed);
}

TEST(DeltaForecast, LeavesSparseDeltasAlone) {
  const MovedWeights weights(DType::bf16, [](std::size_t) { return 0.0005F; });
  EXPECT_FALSE(forecast_dense(weights.versions(), kRoughSampling));
}

TEST(DeltaForecast, IsNotFooledByRowsThatDiffer) {
  const std::array<std::function<float(std::size_t)>, 7> cases{
      [](std::size_t row) { return row < 300 ? 0.F : 2.F; },
      [](std::size_t row) { return row < 300 ? 2.F : 0.F; },
      [](std::size_t row) { return row % 4 == 0 ? 0.F : 0.4F; },
      [](std::size_t row) { return row % 75 < 3 ? 2.F : 0.F; },
      [](std::size_t row) { return row % 75 < 3 ? 2.F : 0.01F; },
      [](std::size_t row) { return row < 94 ? 50.F : 0.02F; },
      [](std::size_t row) { return row < 400 ? 0.5F : 0.002F; },
  };
  for (std::size_t k = 0; k < cases.size(); ++k) {
    const MovedWeights weights(DType::bf16, cases[k]);
    const Bytes frame = compress_delta(weights.view(), weights.before);
    const auto exact = static_cast<double>(compress(weights.view()).size());
    EXPECT_LE(static_cast<double>(frame.size()), 1.02 * std::min(exact, weights.body_bytes())) << k;
    EXPECT_EQ(decompress_delta(frame, weights.before).data, weights.after) << k;
  }
}

TEST(DenseDelta, BytesDependOnNeitherThreadsNorCpu) {
  for (const DType dtype : {DType::bf16, DType::f32}) {
    const MovedWeights weights(dtype, [](std::size_t row) { return row < 100 ? 1e-7F : 0.02F; });
    testing::same_on_every_target([&] {
      const Bytes frame = compress_delta(weights.view(), weights.before);
      EXPECT_TRUE(is_delta(frame));
      EXPECT_EQ(compress_delta(weights.view(), weights.before, {.threads = 3}), frame);
      EXPECT_EQ(decompress_delta(frame, weights.before).data, weights.after);
      return frame;
    });
  }
}

}  // namespace
}  // namespace gradwire::delta
