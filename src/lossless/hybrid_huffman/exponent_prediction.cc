#include "lossless/hybrid_huffman/exponent_prediction.h"

#include <algorithm>
#include <cstdlib>
#include <numeric>

#include "base/bytes.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "lossless/hybrid_huffman/group_kernels.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

using GroupSums = std::array<std::uint16_t, group_count(kBlockValues)>;

constexpr std::uint8_t rounded_mean(std::size_t sum, std::size_t n) noexcept {
  return static_cast<std::uint8_t>((sum + n / 2) / n);
}

/// Fills the rest of the last group with the last byte, so that all loops can take whole groups.
ByteSpan whole_groups(std::span<std::uint8_t> bytes) noexcept {
  const std::size_t size = group_count(bytes.size()) * kGroupValues;
  std::fill_n(bytes.data() + bytes.size(), size - bytes.size(), bytes.back());
  return {bytes.data(), size};
}

/// Adds the same byte to all of a group, modulo 256.
void add_to_group(const std::uint8_t* group, int addend, std::uint8_t* out) noexcept {
  GRADWIRE_INDEPENDENT
  GRADWIRE_NO_UNROLL
  for (std::size_t i = 0; i < kGroupValues; ++i)
    out[i] = static_cast<std::uint8_t>(group[i] + addend);
}

/// Returns the sum of the absolute differences between a group and predict(i).
template <typename Predict>
int group_error(const std::uint8_t* group, Predict predict) noexcept {
  int error = 0;
  GRADWIRE_NO_UNROLL
  for (std::size_t i = 0; i < kGroupValues; ++i) error += std::abs(group[i] - predict(i));
  return error;
}

/// Whether two of the exponents are so far apart that their difference does not fit a signed byte.
bool may_wrap(ByteSpan exponents) noexcept {
  std::uint8_t least = UINT8_MAX;
  std::uint8_t most = 0;
  for (const std::uint8_t exponent : exponents) {
    least = std::min(least, exponent);
    most = std::max(most, exponent);
  }
  return most - least > INT8_MAX;
}

Prediction choose_prediction(ByteSpan exponents, const GroupSums& sums) noexcept {
  const std::size_t groups = group_count(exponents.size());
  const std::uint8_t constant =
      rounded_mean(std::accumulate(sums.begin(), sums.begin() + groups, 0U), exponents.size());
  int constant_error = 0;
  int previous_error = 0;
  int mean_error = 0;
  for (std::size_t g = 1; g < groups; g += sample_stride(exponents.size())) {
    const std::uint8_t* const group = &exponents[g * kGroupValues];
    const std::uint8_t mean = rounded_mean(sums[g - 1], kGroupValues);
    constant_error += group_error(group, [=](std::size_t) { return constant; });
    previous_error += group_error(group, [=](std::size_t i) { return (group - 1)[i]; });
    mean_error += group_error(group, [=](std::size_t) { return mean; });
  }
  // The decoder computes the mean from residuals. That gives the same value unless they wrap.
  if (mean_error < std::min(constant_error, previous_error) && !may_wrap(exponents))
    return {.predictor = Predictor::mean, .first = rounded_mean(sums[0], kGroupValues)};
  if (previous_error < constant_error)
    return {.predictor = Predictor::previous, .first = exponents[0]};
  return {.predictor = Predictor::constant, .first = constant};
}

void subtract(Prediction prediction, ByteSpan exponents, const GroupSums& sums,
              std::uint8_t* __restrict residuals) noexcept {
  if (prediction.predictor == Predictor::previous) {
    residuals[0] = static_cast<std::uint8_t>(exponents[0] - prediction.first);
    for (std::size_t i = 1; i < exponents.size(); ++i)
      residuals[i] = static_cast<std::uint8_t>(exponents[i] - exponents[i - 1]);
    return;
  }
  std::uint8_t expected = prediction.first;
  for (std::size_t g = 0; g < group_count(exponents.size()); ++g) {
    add_to_group(&exponents[g * kGroupValues], -expected, residuals + g * kGroupValues);
    if (prediction.predictor == Predictor::mean) expected = rounded_mean(sums[g], kGroupValues);
  }
}

/// A group's mean exponent is its prediction plus its mean residual. If 119 was predicted and the
/// residuals add up to -70, the next prediction is 119 + round(-70 / 32) = 117. The residuals' sums
/// do not depend on any prediction, so one group need not wait for the exponents of another.
void add_running_mean(std::uint8_t expected, std::uint8_t* residuals, std::size_t groups) noexcept {
  constexpr std::uint8_t kBias = 128;  // It turns signed bytes into unsigned ones.
  GroupSums sums;                      // NOLINT(*-member-init): sum_groups writes it.
  sum_groups(residuals, groups, kBias, sums.data());
  for (std::size_t g = 0; g < groups; ++g, residuals += kGroupValues) {
    add_to_group(residuals, expected, residuals);
    expected = static_cast<std::uint8_t>(expected + rounded_mean(sums[g], kGroupValues) - kBias);
  }
}

}  // namespace

Prediction predict_exponents(std::span<std::uint8_t> exponents, std::uint8_t* residuals) {
  const ByteSpan padded = whole_groups(exponents);
  GroupSums sums;  // NOLINT(*-member-init): sum_groups writes it.
  sum_groups(padded.data(), group_count(padded.size()), 0, sums.data());
  return simd::dispatch([&] {
    const Prediction prediction = choose_prediction(padded, sums);
    subtract(prediction, padded, sums, residuals);
    return prediction;
  });
}

void restore_exponents(Prediction prediction, std::span<std::uint8_t> residuals) {
  const std::size_t groups = group_count(whole_groups(residuals).size());
  simd::dispatch([=] {
    switch (prediction.predictor) {
      case Predictor::constant:
        for (std::uint8_t& byte : residuals) byte += prediction.first;
        break;
      case Predictor::previous:
        accumulate_groups(residuals.data(), groups, prediction.first);
        break;
      case Predictor::mean:
        add_running_mean(prediction.first, residuals.data(), groups);
        break;
    }
  });
}

}  // namespace gradwire::lossless::hybrid_huffman
