#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdint>
#include <utility>
#include <vector>

#include "base/fail.h"
#include "base/simd/simd.h"
#include "gradwire/gennorm.h"
#include "stages/gennorm/likelihood.h"

namespace gradwire {
namespace {

/// A bin spans at most 1/128 of an octave: it is the exponent and seven fraction bits of a double.
constexpr std::size_t bin_of(double magnitude) noexcept {
  return static_cast<std::size_t>(std::bit_cast<std::uint64_t>(magnitude) >> 45U);
}

/// Returns the bits of the smallest nonzero magnitude and of the largest, or two zeros.
std::pair<std::uint32_t, std::uint32_t> magnitude_range(std::span<const float> values) noexcept {
  std::uint32_t below_least = UINT32_MAX;
  std::uint32_t most = 0;
  for (const float value : values) {
    const std::uint32_t bits = std::bit_cast<std::uint32_t>(value) & 0x7fffffffU;
    below_least = std::min(below_least, bits - 1);
    most = std::max(most, bits);
  }
  return {below_least + 1, most};
}

/// Sorts the nonzero magnitudes into bins, and returns the mean and the count of each. That keeps
/// their sum, and values of bf16 or fp8 exactly.
std::vector<gennorm::Magnitude> binned_magnitudes(std::span<const float> values) {
  const auto [least, most] = simd::dispatch([&] { return magnitude_range(values); });
  if (most == 0) return {};
  if (!std::isfinite(std::bit_cast<float>(most))) {
    fail(ErrorKind::invalid_argument, "fit_gennorm: element {} is not finite",
         std::ranges::find_if(values, [](float x) { return !std::isfinite(x); }) - values.begin());
  }
  const std::size_t first_bin = bin_of(std::bit_cast<float>(least));
  std::vector<gennorm::Magnitude> bins(bin_of(std::bit_cast<float>(most)) + 1 - first_bin);
  for (const float value : values) {
    const double magnitude = std::abs(double{value});
    if (magnitude == 0) continue;
    gennorm::Magnitude& bin = bins[bin_of(magnitude) - first_bin];
    bin.value += magnitude;
    bin.count += 1;
  }
  std::size_t used = 0;  // A branch on whether a bin is empty could not be predicted.
  for (const gennorm::Magnitude bin : bins) {
    bins[used] = bin;
    used += static_cast<std::size_t>(bin.count > 0);
  }
  bins.resize(used);
  for (gennorm::Magnitude& bin : bins) bin.value /= bin.count;
  return bins;
}

}  // namespace

GennormFit fit_gennorm(std::span<const float> values) {
  if (values.empty()) fail(ErrorKind::invalid_argument, "fit_gennorm: no values given");
  const std::vector<gennorm::Magnitude> magnitudes = binned_magnitudes(values);
  if (magnitudes.empty()) return {.zero_fraction = 1};
  double nonzero = 0;
  for (const gennorm::Magnitude& magnitude : magnitudes) nonzero += magnitude.count;
  const Gennorm distribution = gennorm::most_likely(magnitudes);
  return {
      .beta = distribution.beta,
      .alpha = distribution.alpha,
      .zero_fraction = 1 - nonzero / static_cast<double>(values.size()),
  };
}

}  // namespace gradwire
