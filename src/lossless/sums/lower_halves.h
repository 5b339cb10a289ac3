// Splits f32 sums into the parts that docs/spec/history.md 1.1 codes separately, and joins them.
//
// A sum of bf16 gradients ends in zero bits, unless its terms were divided by a number of ranks
// such as 24. Multiplying the lower 16 bits by the odd part of that number, here 3, brings the
// zeros back, apart from a small rounding error: 0x2AAB * 3 = 0x8001. An odd number has an inverse
// modulo 2^16, so this is exact for every bit pattern, and needs no floating-point arithmetic.
#pragma once

#include <bit>
#include <optional>

#include "base/bytes.h"

namespace gradwire::lossless::sums {

/// Values are processed in groups of this many. The last group is filled up with zeros.
inline constexpr std::size_t kGroupValues = 32;
/// With a larger divisor, the rounding errors would leave too few of the 16 bits.
inline constexpr unsigned kMaxDivisor = 31;
/// So many bytes after the packed bits may be overwritten or read.
inline constexpr std::size_t kBitsPadding = 16;

/// The lowest bits of a product are noise, and are stored as they are.
constexpr unsigned noise_bits(unsigned divisor) noexcept {
  return divisor == 1 ? 0 : static_cast<unsigned>(std::bit_width(divisor));
}

constexpr std::size_t in_whole_groups(std::size_t values) noexcept {
  return (values + kGroupValues - 1) / kGroupValues * kGroupValues;
}

/// Each array covers whole groups.
template <typename Byte>
struct Parts {
  Byte* upper_halves;  ///< These are bf16 values.
  Byte* counts;        ///< The product has so many significant bits above its error.
  Byte* errors;        ///< They are unused if the divisor is 1.
  Byte* bits;          ///< These take less than two bytes per value.
};

/// Returns the size of the packed bits. The divisor must be odd, and at most kMaxDivisor.
std::size_t split_values(ByteSpan values, unsigned divisor, Parts<std::uint8_t> parts) noexcept;

/// Returns the size of the packed bits that go with these counts, unless a count is impossible.
std::optional<std::size_t> packed_bytes(ByteSpan counts, unsigned divisor) noexcept;

/// The counts must have passed packed_bytes().
void join_values(Parts<const std::uint8_t> parts, unsigned divisor,
                 std::span<std::uint8_t> values) noexcept;

}  // namespace gradwire::lossless::sums
