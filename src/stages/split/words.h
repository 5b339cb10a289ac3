// Elements as words: which unsigned types hold a float dtype and its raw records, and the fields in
// a word.
// In: a float dtype.
// Out: a call with its types; masks and shifts.
// Assumes: is_float(dtype).
#pragma once

#include <cstdint>
#include <type_traits>

#include "base/numeric/float_format.h"

namespace gradwire::split {

/// Calls function(Word{}) with the unsigned type of the dtype's width.
template <typename Function>
decltype(auto) with_word(DType dtype, Function&& function) {
  if (dtype == DType::f32) return function(std::uint32_t{});
  if (dtype == DType::f64) return function(std::uint64_t{});
  return function(std::uint16_t{});
}

/// Calls function(Word{}, Record{}): a record holds the fraction and the sign at most. Those of
/// bf16 are bytes, and those of f16 and f32 planes of bytes if the caller says so.
template <typename Function>
decltype(auto) with_record(DType dtype, bool in_planes, Function&& function) {
  if (dtype == DType::bf16 || (dtype == DType::f16 && in_planes))
    return function(std::uint16_t{}, std::uint8_t{});
  if (dtype == DType::f32 && in_planes) return function(std::uint32_t{}, std::uint8_t{});
  return with_word(dtype, [&](auto word) { return function(word, word); });
}

/// The sign bit's place, which is also the number of magnitude bits.
constexpr unsigned sign_shift(FloatFormat format) noexcept {
  return format.exponent_bits + format.fraction_bits;
}

template <typename Word>
constexpr Word low_mask(unsigned bits) noexcept {
  return bits >= sizeof(Word) * 8 ? static_cast<Word>(~Word{0})
                                  : static_cast<Word>((Word{1} << bits) - 1);
}

}  // namespace gradwire::split
