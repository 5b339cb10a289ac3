// Estimates how often pairs of symbols occur. A code for every possible pair would waste 0.5% of a
// bf16 tensor's size, so the pairs that the sample lacks are searched for, which is far quicker
// than counting all.
#pragma once

#include <array>

#include "base/bytes.h"

namespace gradwire::lossless {

/// The index of a pair is s0 | s1 << 4.
using PairCounts = std::array<std::uint32_t, 256>;

/// The sample has an eighth of each stretch of so many symbols.
inline constexpr std::size_t kPairSampleStride = 512;

/// Takes whole stretches of symbols below 16. A count is 0 only if that pair does not occur.
PairCounts sample_pairs(ByteSpan symbols) noexcept;

}  // namespace gradwire::lossless
