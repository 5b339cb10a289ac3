#include <cmath>
#include <limits>
#include <random>

#include <gmock/gmock.h>

#include "gradwire/gennorm.h"
#include "support/error_testing.h"
#include "support/targets_testing.h"

namespace gradwire {
namespace {

TEST(PublicGennormFit, RecoversShapeAndScaleBesideZeros) {
  for (const double beta : {0.5, 1.0, 2.0}) {
    for (const double alpha : {1e-25, 1.0, 1e25}) {
      // (|x| / alpha)^beta has a gamma distribution. Every fourth value stays zero.
      std::mt19937 random(1);  // NOLINT(*-random-generator-seed)
      std::gamma_distribution<double> gamma(1 / beta);
      std::vector<float> values(100000);
      for (std::size_t i = 0; i < values.size(); ++i) {
        const double magnitude = i % 4 == 0 ? 0 : alpha * std::pow(gamma(random), 1 / beta);
        values[i] = static_cast<float>(i % 3 == 0 ? -magnitude : magnitude);
      }
      // The standard error of beta is about 1 %. At beta = 0.5, alpha varies four times as much.
      const GennormFit fit = fit_gennorm(values);
      EXPECT_NEAR(fit.beta / beta, 1, 0.04) << beta;
      EXPECT_NEAR(fit.alpha / alpha, 1, 0.16) << beta;
      EXPECT_EQ(fit.zero_fraction, 0.25);
    }
  }
}

TEST(PublicGennormFit, HasTheSameBitsOnEveryCpu) {
  std::vector<float> values;
  for (int i = 1; i <= 5000; ++i)
    values.push_back(static_cast<float>(i % 97 * (i % 89) * (i % 13)) / 7);
  testing::on_every_target([&] {
    const GennormFit fit = fit_gennorm(values);
    EXPECT_EQ(fit.beta, 0x1.588d58706be14p-1);
    EXPECT_EQ(fit.alpha, 0x1.c4cbe15a3f5c3p+9);
  });
}

TEST(PublicGennormFit, TakesZerosAndConstants) {
  const GennormFit zeros = fit_gennorm(std::vector<float>(10));
  EXPECT_EQ(zeros.alpha, 0);
  EXPECT_EQ(zeros.zero_fraction, 1);
  EXPECT_EQ(fit_gennorm(std::vector<float>(10, 3)).beta, 8);
}

TEST(PublicGennormFit, RefusesEmptyAndNonFiniteInput) {
  const auto error_for = [](const std::vector<float>& values) {
    return testing::refusal(ErrorKind::invalid_argument, [&] { fit_gennorm(values); });
  };
  EXPECT_THAT(error_for({}), ::testing::HasSubstr("no values"));
  for (const float value : {std::nanf(""), -std::numeric_limits<float>::infinity()})
    EXPECT_THAT(error_for({1, 2, value}), ::testing::HasSubstr("element 2"));
}

}  // namespace
}  // namespace gradwire
