// The passes over a gradient give the same bits with every CPU target, number of threads and dtype.
#include "feedback/gradient.h"

#include <cmath>
#include <random>

#include <gtest/gtest.h>

#include "base/numeric/lane_sum.h"
#include "base/threads/split.h"
#include "lossy/codec/elements.h"
#include "support/feedback_testing.h"
#include "support/targets_testing.h"

namespace gradwire::feedback {
namespace {

constexpr std::array kGradientTypes{DType::f32, DType::bf16, DType::f16};

/// The magnitudes span the dtype's range down to its subnormal values. The first byte is padding.
Bytes wide_elements(DType dtype, std::size_t n, unsigned seed) {
  std::mt19937 random(seed);
  std::vector<float> values(n);
  for (float& value : values) {
    const auto exponent = static_cast<int>(random() % (random() % 8 == 0 ? 150 : 24));
    value = std::ldexp(std::normal_distribution<float>()(random), 4 - exponent);
  }
  Bytes bytes(1 + n * element_size(dtype));
  lossy::from_floats(values, dtype, std::span(bytes).subspan(1));
  return bytes;
}

std::vector<float> scaled_values(const Gradient& gradient) {
  std::vector<float> values(size_of(gradient));
  lossy::to_floats(gradient.bytes, gradient.dtype, values);
  for (float& value : values) value *= gradient.scale;
  return values;
}

TEST(Gradient, ItsNormHasOneOrderOnAllTargetsAndForSparseValues) {
  const SplitThreads threads(3);
  for (const DType dtype : kGradientTypes) {
    for (const std::size_t n : {0U, 7U, 2048U, 2049U, 6151U, 400000U}) {
      const Bytes bytes = wide_elements(dtype, n, 1);
      for (const float scale : {1.0F, 0x1p-9F}) {
        const Gradient gradient{
            .dtype = dtype,
            .bytes = ByteSpan(bytes).subspan(1),
            .scale = scale,
        };
        const std::vector<float> values = scaled_values(gradient);
        std::vector<std::uint32_t> all(n);
        std::iota(all.begin(), all.end(), 0U);
        const double expected = squared_norm(n, all, values);
        const double plain = sum_of_squares_in_lanes(values.data(), n);
        EXPECT_NEAR(expected, plain, 1e-12 * plain);
        testing::on_every_target([&] { EXPECT_EQ(squared_norm(gradient), expected) << n; });
      }
    }
  }
}

TEST(Gradient, AScaledOneUpdatesTheStateAsItsValuesDoAndIsZeroedOnRequest) {
  constexpr std::size_t kSize = 1000;
  for (const DType dtype : kGradientTypes) {
    for (const FeedbackOptions& options : {
             FeedbackOptions{.decay = 0.5F},
             FeedbackOptions{.kind = FeedbackKind::dgc},
             FeedbackOptions{.kind = FeedbackKind::dgc, .nesterov = true},
         }) {
      testing::on_every_target([&] {
        Feedback direct(options, "w", {kSize});
        Feedback expected(options, "w", {kSize});
        std::vector<float> maxima(direct.lines());
        std::vector<float> expected_maxima(direct.lines());
        for (unsigned step = 0; step < 3; ++step) {
          direct.adjust({.accumulates = step == 2});
          expected.adjust({.accumulates = step == 2});
          Bytes bytes = wide_elements(dtype, kSize, step);
          const std::span<std::uint8_t> elements = std::span(bytes).subspan(1);
          Gradient gradient{.dtype = dtype, .bytes = elements, .scale = 0.25F};
          // Pieces that are shorter than a group take the portable loop.
          const std::vector<float> values = scaled_values(gradient);
          for (std::size_t at = 0; at < kSize; at += 100)
            ASSERT_TRUE(
                expected.add(range_of(gradient_of(values), at, 100), at, {}, expected_maxima));
          if (step == 1) gradient.squares = squared_norm(gradient);
          ASSERT_TRUE(direct.add(gradient, 0, {}, maxima, elements));
          EXPECT_EQ(testing::saved(direct), testing::saved(expected));
          EXPECT_EQ(maxima, expected_maxima);
          EXPECT_EQ(bytes, Bytes(bytes.size()));
        }
      });
    }
  }
}

TEST(Gradient, AKnownNormHidesNeitherAnInfinityNorAnOverflow) {
  for (const float bad : {NAN, INFINITY, 3e38F}) {
    std::vector<float> values(2 * Feedback::kBlockValues, 1);
    values.back() = bad;
    Feedback feedback(FeedbackOptions(), "w", {values.size()});
    feedback.writable_residual().values()[feedback.elements() - 1] = 3e38F;
    Bytes bytes(bytes_of(values).begin(), bytes_of(values).end());
    Gradient gradient{.bytes = bytes};
    gradient.squares = squared_norm(gradient);
    EXPECT_FALSE(feedback.add(gradient, 0, {}, {}, bytes));
    EXPECT_EQ(feedback.residual().back(), 3e38F);
    // The block that was left out still shows which element is at fault.
    EXPECT_TRUE(std::ranges::equal(ByteSpan(bytes).last(8), bytes_of(values).last(8)));
  }
}

}  // namespace
}  // namespace gradwire::feedback
