#include <algorithm>
#include <bit>
#include <cmath>

#include "base/numeric/counter_random.h"
#include "base/simd/fetch.h"
#include "base/threads/split.h"
#include "lossy/select/gather.h"
#include "lossy/select/magnitude.h"
#include "lossy/select/parts.h"

namespace gradwire::lossy {
namespace {

/// The magnitude that the `margin`-fold share of a sample reaches, with some slack for chance; 0
/// where the sample cannot tell.
std::uint32_t low_of_sample(Words& sample, double share, double margin) {
  const double expected = margin * share * static_cast<double>(sample.size());
  const auto rank = static_cast<std::size_t>(expected + 3 * std::sqrt(expected) + 8);
  return rank < sample.size() ? largest_at(sample, rank) : 0;
}

/// A magnitude that `margin` times `count` of the values reach, most likely. At least as many
/// values as lines reach any magnitude, so a small sample of the lines' maxima gives one.
std::uint32_t likely_low(std::span<const float> values, const SelectOptions& options, double margin,
                         Words& sample) {
  constexpr std::size_t kSampledLines = 256;  // of those that are to reach it
  const auto count = static_cast<double>(options.count);
  const std::span<const float> maxima = options.line_maxima;
  if (3 * options.count < maxima.size()) {
    const std::size_t stride = options.count / kSampledLines + 1;
    sample.resize(maxima.size() / stride);
    for (std::uint32_t i = 0; i < sample.size(); ++i)  // A fixed offset could stay in one column.
      sample[i] = magnitude(maxima[i * stride + (std::uint64_t{mix32(i)} * stride >> 32)]);
    return low_of_sample(sample, count / static_cast<double>(maxima.size()), margin * 0.8);
  }
  if (!sample_magnitudes(values, options.count, options.seed, sample))
    return largest_at(sample, options.count);
  return low_of_sample(sample, count / static_cast<double>(values.size()), margin);
}

/// Adds the first zeros to the indices of all nonzero values until there are `count`.
void pad_with_zeros(std::span<const float> values, std::size_t count, Indices& indices) {
  const auto nonzero = std::ssize(indices);
  for (std::uint32_t i = 0; indices.size() < count; ++i)
    if (magnitude(values[i]) == 0) indices.push_back(i);
  std::inplace_merge(indices.begin(), indices.begin() + nonzero, indices.end());
}

}  // namespace

void select_top_k(std::span<const float> values, const SelectOptions& options,
                  SelectScratch& scratch, Indices& indices) {
  // Large values cluster, so the estimate may be too high. Zeros are never candidates: the gradient
  // of an embedding has little else.
  for (double margin = 1.1;; margin *= 4) {
    const std::uint32_t low = likely_low(values, options, margin, scratch.magnitudes);
    gather(values, options.line_maxima, std::max(low, 1U), scratch, indices);
    if (indices.size() >= options.count) break;
    if (low <= 1) return pad_with_zeros(values, options.count, indices);
  }
  keep_largest(values, options.count, scratch, indices);
}

std::optional<StridedSample> strided_sample(std::size_t n, const SelectOptions& options) {
  const double by_share = std::ceil(options.sample_share * static_cast<double>(n));
  const double by_count =
      std::ceil(2 * static_cast<double>(n) / static_cast<double>(options.count));
  const double larger = std::max(by_share, by_count);
  if (larger >= static_cast<double>(n)) return std::nullopt;
  const std::size_t most = n / static_cast<std::size_t>(larger);
  const std::size_t stride = most > 32 ? (most - 1) / 32 * 32 + 1 : (most - 1) | 1;
  const std::size_t start = random_below(options.seed, 0, static_cast<std::uint32_t>(stride));
  const std::size_t size = (n - start + stride - 1) / stride;
  const double share = static_cast<double>(options.count) / static_cast<double>(n);
  const auto rank = static_cast<std::size_t>(std::ceil(share * static_cast<double>(size)));
  return StridedSample{start, stride, std::clamp<std::size_t>(rank, 1, size)};
}

void take_sample(std::span<const float> values, std::size_t start, std::size_t stride,
                 Words& sample) {
  sample.resize(start < values.size() ? (values.size() - start + stride - 1) / stride : 0);
  split_accesses(sample.size(), [&](std::size_t first, std::size_t n) {
    for (std::size_t i = first; i < first + n; ++i) {
      fetch_ahead(&values[start + i * stride], 1, 24 * stride * sizeof(float));
      sample[i] = magnitude(values[start + i * stride]);
    }
  });
}

std::uint32_t lowered(std::uint32_t low) {
  const auto bound = std::bit_cast<float>(std::min(low, kInfinity - 1));
  return magnitude(bound * 0.8F);
}

void select_sampled_top_k(std::span<const float> values, const SelectOptions& options,
                          SelectScratch& scratch, Indices& indices) {
  const std::optional<StridedSample> sample = strided_sample(values.size(), options);
  if (!sample) return select_top_k(values, options, scratch, indices);
  take_sample(values, sample->start, sample->stride, scratch.magnitudes);
  std::uint32_t low = largest_at(scratch.magnitudes, sample->rank);
  if (low == 0 && is_surplus(values.size(), options.count))
    return select_top_k(values, options, scratch, indices);
  gather(values, options.line_maxima, low, scratch, indices);
  for (int round = 0; round < kMostLowerings && is_scarce(indices.size(), options.count); ++round) {
    low = lowered(low);
    gather(values, options.line_maxima, low, scratch, indices);
  }
  if (is_scarce(indices.size(), options.count)) {
    return select_top_k(values, options, scratch, indices);
  }
  if (is_surplus(indices.size(), options.count)) {
    keep_largest(values, options.count, scratch, indices);
  }
}

}  // namespace gradwire::lossy
