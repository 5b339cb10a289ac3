#include <bit>
#include <cmath>
#include <cstdint>
#include <limits>
#include <vector>

#include "base/fail.h"
#include "gradwire/gennorm.h"
#include "stages/gennorm/likelihood.h"

namespace gradwire {
namespace {

/// A bin spans at most 1/128 of an octave: it is the exponent and seven fraction bits of a double.
constexpr std::size_t bin_of(double magnitude) noexcept {
  return static_cast<std::size_t>(std::bit_cast<std::uint64_t>(magnitude) >> 45U);
}

/// Sorts the nonzero magnitudes into bins, and returns the mean and the count of each. That keeps
/// their sum, and values of bf16 or fp8 exactly.
std::vector<gennorm::Magnitude> binned_magnitudes(std::span<const float> values) {
  constexpr std::size_t kFirstBin = bin_of(0x1p-149);
  std::vector<gennorm::Magnitude> bins(bin_of(std::numeric_limits<float>::max()) + 1 - kFirstBin);
  for (std::size_t i = 0; i < values.size(); ++i) {
    const double magnitude = std::abs(double{values[i]});
    if (!std::isfinite(magnitude))
      fail(ErrorKind::invalid_argument, "fit_gennorm: element {} is not finite", i);
    if (magnitude == 0) continue;
    gennorm::Magnitude& bin = bins[bin_of(magnitude) - kFirstBin];
    bin.value += magnitude;
    bin.count += 1;
  }
  std::erase_if(bins, [](const gennorm::Magnitude& bin) { return bin.count == 0; });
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
