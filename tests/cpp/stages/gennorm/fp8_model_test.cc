// The probabilities of fp8 numbers under a fitted distribution.

#include "stages/gennorm/fp8_model.h"

#include <cmath>
#include <numeric>

#include <gtest/gtest.h>

namespace gradwire::gennorm {
namespace {

TEST(Fp8Model, KnowsTheNumbersOfEachDtype) {
  // The largest numbers are 448, 57344, 240 and 57344, and the smallest 2^-9, 2^-16, 2^-10, 2^-17.
  EXPECT_EQ(fp8_magnitudes(DType::f8_e4m3).back(), 448 * 0x1p9);
  EXPECT_EQ(fp8_magnitudes(DType::f8_e5m2).back(), 57344 * 0x1p16);
  EXPECT_EQ(fp8_magnitudes(DType::f8_e4m3fnuz).back(), 240 * 0x1p10);
  EXPECT_EQ(fp8_magnitudes(DType::f8_e5m2fnuz).back(), 57344 * 0x1p17);
  const std::vector<double> first = fp8_magnitudes(DType::f8_e5m2);
  EXPECT_EQ(std::vector(first.begin(), first.begin() + 11),
            (std::vector<double>{0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 12}));
}

TEST(Fp8Model, AWeightIsTheMassThatRoundsToItsNumber) {
  // A quarter of the values are zeros and NaNs. The others lie between 2 and 10.
  ByteWeights counts{};
  counts[0] = 20;
  counts[255] = 5;
  counts[2] = 70;
  counts[128 + 9] = 5;
  const ByteWeights weights = symbol_weights(DType::f8_e5m2, counts, {.beta = 1, .alpha = 4});
  const auto share = [&](std::size_t bits) { return static_cast<double>(weights[bits]) * 0x1p-24; };
  const auto laplace = [](double from, double to) {
    return 0.75 / 2 * (std::exp(-from / 4) - std::exp(-to / 4)) / std::exp(-1.5 / 4);
  };
  EXPECT_NEAR(share(0), 0.2, 1e-6);
  EXPECT_NEAR(share(255), 0.05, 1e-6);
  EXPECT_NEAR(share(2), laplace(1.5, 2.5), 1e-6);
  EXPECT_NEAR(share(128 + 8), laplace(7.5, 9), 1e-6);
  EXPECT_NEAR(share(9), laplace(9, INFINITY), 1e-6);
  EXPECT_EQ(weights[1] + weights[10] + weights[128] + weights[124], 0U);
}

TEST(Fp8Model, EveryNumberThatOccursGetsACodeUnderAnyDistribution) {
  ByteWeights counts;
  counts.fill(1);
  for (const double beta : {kLeastBeta, 2.0, kMostBeta}) {
    for (const double alpha : {1e-6, 1.0, 1e12}) {
      const ByteWeights weights =
          symbol_weights(DType::f8_e4m3, counts, {.beta = beta, .alpha = alpha});
      EXPECT_GE(std::ranges::min(weights), 1U);
      EXPECT_LE(std::reduce(weights.begin(), weights.end()), (1U << 24U) + 256);
    }
  }
}

}  // namespace
}  // namespace gradwire::gennorm
