#include "lossless/hybrid_huffman/group_kernels.h"

#include <algorithm>

#include "base/simd/unroll.h"
#include "base/simd/vector.h"

namespace gradwire::lossless::hybrid_huffman {

#ifdef GRADWIRE_VECTOR
namespace vectorized {
namespace {

using vec::splat;
using vec::Vec;

GRADWIRE_VECTOR void sum_groups(const std::uint8_t* bytes, std::size_t groups, std::uint8_t bias,
                                std::uint16_t* sums) noexcept {
  for (std::size_t g = 0; g < groups; ++g) {
    const Vec group = vec::load(bytes + g * kGroupValues) + splat(bias);
    sums[g] = static_cast<std::uint16_t>(total(accumulate(splat(0), group)));
  }
}

GRADWIRE_VECTOR void accumulate_groups(std::uint8_t* bytes, std::size_t groups,
                                       std::uint8_t start) noexcept {
  Vec before = splat(start);
  for (std::size_t g = 0; g < groups; ++g) {
    const Vec sums = running_sums(vec::load(bytes + g * kGroupValues));
    vec::store(bytes + g * kGroupValues, before + sums);
    before = before + splat_last(sums);
  }
}

/// A match is 0xFF, so subtracting it counts. The counters are bytes, which last for 255 groups,
/// and eight of them fit into the registers.
GRADWIRE_VECTOR SymbolCounts count_groups(const std::uint8_t* symbols, std::size_t groups,
                                          std::size_t stride) noexcept {
  constexpr std::size_t kCounters = 8;
  SymbolCounts counts{};
  for (std::size_t first = 0; first < groups; first += 255 * stride) {
    const std::size_t end = std::min(groups, first + 255 * stride);
    for (std::size_t symbol = 0; symbol < kSymbols; symbol += kCounters) {
      std::array<Vec, kCounters> counters{};
      for (std::size_t g = first; g < end; g += stride) {
        const Vec group = vec::load(symbols + g * kGroupValues);
        GRADWIRE_UNROLL
        for (std::size_t k = 0; k < kCounters; ++k)
          counters[k] = counters[k] - equal(group, splat(static_cast<std::uint8_t>(symbol + k)));
      }
      for (std::size_t k = 0; k < kCounters; ++k)
        counts[symbol + k] += total(accumulate(splat(0), counters[k]));
    }
  }
  return counts;
}

bool is_in_use() noexcept { return simd::target() != simd::Target::scalar; }

}  // namespace
}  // namespace vectorized
#endif

void sum_groups(const std::uint8_t* bytes, std::size_t groups, std::uint8_t bias,
                std::uint16_t* sums) noexcept {
#ifdef GRADWIRE_VECTOR
  if (vectorized::is_in_use()) {
    vectorized::sum_groups(bytes, groups, bias, sums);
    return;
  }
#endif
  for (std::size_t g = 0; g < groups; ++g, bytes += kGroupValues) {
    std::uint16_t sum = 0;
    for (std::size_t i = 0; i < kGroupValues; ++i)
      sum = static_cast<std::uint16_t>(sum + static_cast<std::uint8_t>(bytes[i] + bias));
    sums[g] = sum;
  }
}

void accumulate_groups(std::uint8_t* bytes, std::size_t groups, std::uint8_t start) noexcept {
#ifdef GRADWIRE_VECTOR
  if (vectorized::is_in_use()) {
    vectorized::accumulate_groups(bytes, groups, start);
    return;
  }
#endif
  for (std::size_t i = 0; i < groups * kGroupValues; ++i)
    bytes[i] = start = static_cast<std::uint8_t>(start + bytes[i]);
}

SymbolCounts count_groups(const std::uint8_t* symbols, std::size_t groups,
                          std::size_t stride) noexcept {
#ifdef GRADWIRE_VECTOR
  if (vectorized::is_in_use()) return vectorized::count_groups(symbols, groups, stride);
#endif
  SymbolCounts counts{};
  for (std::size_t g = 0; g < groups; g += stride)
    for (std::size_t i = 0; i < kGroupValues; ++i) ++counts[symbols[g * kGroupValues + i]];
  return counts;
}

}  // namespace gradwire::lossless::hybrid_huffman
