// Removes and restores a common factor of f32 values (docs/spec/format.md 3.7).
//
// Autocast gradients and their sums have short fractions until they are divided by a number of
// ranks that is no power of two. Their quotients by that factor are short again. All arithmetic is
// on integers, so neither the CPU nor its floating-point mode affects a frame or its values.
#pragma once

#include <cstdint>
#include <span>

#include "base/bytes.h"

namespace gradwire::lossless {

inline constexpr unsigned kCorrectionAlphabet = 256;

/// The encoder rounds away this many low bits of a quotient, which hold the rounding errors of
/// sums. On real gradients of 3 to 125 ranks, no other number saves more than 0.1 bit per value.
inline constexpr unsigned kDroppedQuotientBits = 5;

/// The encoder writes only correction symbols below this. A quotient is off by at most half of the
/// dropped range and 1.5 ulps. One of its ulps is less than two of the product, which is rounded.
inline constexpr unsigned kUsedCorrections = 2 * ((1U << kDroppedQuotientBits) + 4) + 1;

/// Splits f32 values of any alignment into quotients and correction symbols. The quotient of a zero
/// is that zero, with the symbol 0, and no other quotient is a zero. The arrays must not overlap.
void remove_factor(ByteSpan values, std::uint32_t factor, std::uint32_t* quotients,
                   std::uint8_t* corrections) noexcept;

/// Replaces quotients with the values that they stand for.
void restore_factor(std::span<std::uint32_t> words, std::uint32_t factor,
                    const std::uint8_t* corrections) noexcept;

}  // namespace gradwire::lossless
