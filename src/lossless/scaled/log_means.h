// Means of logarithms, for scales of rows and columns.
// In: words; sums and counts.
// Out: log2 |x| in sixteenths of an octave; means, rounded away from zero at one half.
// Assumes: float words of one format.
#pragma once

#include <type_traits>

#include "base/numeric/float_format.h"
#include "stages/split/words.h"

namespace gradwire::lossless {

/// Exponent and four fraction bits: log2 |x| in sixteenths of an octave. Calls function(log), which
/// maps words, with a shift that is constant for 16-bit words: loops then stay in 16 bits.
template <typename Word, typename Function>
void with_log(FloatFormat format, const Function& function) {
  const auto with_shift = [&](auto shift) {
    function([shift](Word word) {
      constexpr Word kMagnitude = split::low_mask<Word>(sizeof(Word) * 8 - 1);
      return static_cast<Word>(static_cast<Word>(word & kMagnitude) >> shift);
    });
  };
  if (format.fraction_bits == 7) return with_shift(std::integral_constant<unsigned, 3>());
  if (format.fraction_bits == 10) return with_shift(std::integral_constant<unsigned, 6>());
  with_shift(format.fraction_bits - 4);
}

/// Exact below 2^52, and quicker than a division of integers.
inline std::int32_t mean(std::int64_t sum, std::int64_t count) noexcept {
  if (count == 0) return 0;
  const std::int64_t half = sum >= 0 ? count / 2 : -(count / 2);
  return static_cast<std::int32_t>(static_cast<double>(sum + half) / static_cast<double>(count));
}

}  // namespace gradwire::lossless
