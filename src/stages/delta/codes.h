// Golomb-Rice codes, some of one width of low bits together (docs/spec/format.md 12.4, 12.5).
// In: numbers; or bits.
// Out: bits; or numbers.
// Assumes: the caller sees to numbers that are too large, and to what stands behind the last code.
#pragma once

#include <bit>
#include <cstdint>

#include "base/bits.h"
#include "base/simd/unroll.h"

namespace gradwire::delta {

inline constexpr unsigned kCodeGroup = 4;
/// So few that most groups stand in a window of a reader.
inline constexpr unsigned kGroupedLowBits = 9;

struct CodeGroup {
  std::uint64_t numbers[kCodeGroup];
  unsigned most_ones;  ///< at most as large as this are the ones of each
  unsigned bits;       ///< over kWindowBits if they do not stand in a window
};

/// The next codes, not consumed. The reader has a window; low_bits <= kGroupedLowBits. Ones are
/// looked for as zeros of the inverted window, behind which there are ones for ever: what goes on
/// beyond it has too many bits, whatever its numbers are.
inline CodeGroup peek_codes(const BitReader& in, unsigned low_bits) noexcept {
  const std::uint64_t low_mask = (std::uint64_t{1} << low_bits) - 1;
  auto inverted = static_cast<std::int64_t>(~in.window());
  CodeGroup group{{}, 0, kCodeGroup * (1 + low_bits)};
  GRADWIRE_UNROLL
  for (std::uint64_t& number : group.numbers) {
    const auto ones =
        static_cast<unsigned>(__builtin_ctzll(static_cast<unsigned long long>(inverted)));
    const auto low = static_cast<std::uint64_t>(~(inverted >> ((ones + 1) & 63))) & low_mask;
    number = (std::uint64_t{ones} << low_bits) + low;
    inverted >>= (ones + 1 + low_bits) & 63;
    group.most_ones |= ones;
    group.bits += ones;
  }
  return group;
}

/// A number whose code is short.
inline void put_code(BitWriter& out, std::uint64_t number, unsigned low_bits) noexcept {
  const auto ones = static_cast<unsigned>(number >> low_bits);
  const std::uint64_t low = number & ((std::uint64_t{1} << low_bits) - 1);
  out.put(((std::uint64_t{1} << ones) - 1) | low << (ones + 1), ones + 1 + low_bits);
}

/// Whether put_code may be used.
inline bool is_short(std::uint64_t number, unsigned low_bits) noexcept {
  constexpr unsigned kMost = 24;
  return number >> low_bits < kMost && low_bits < 32;
}

}  // namespace gradwire::delta
