// Values to symbols of one or two bytes and a few scales, and back.
// In: f32 values, options, and for random rounding a seed; or what a rank sent.
// Out: symbols and scales; or the values that they stand for.
// Assumes: nothing of the values: a NaN or an infinity is reported, not quantised, by every
// quantiser alike. Options have passed check_options.
// Finite values give finite ones back. The same input, options and seed give the same symbols on
// every CPU; a run of values that starts at a bucket can be quantised apart from the others.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <variant>
#include <vector>

#include "base/numeric/counter_random.h"

namespace gradwire::lossy {

/// The quantisers (sources in docs/reference/methods.md). N is the scale of the value's bucket.
enum class QuantiserKind : std::uint8_t {
  uniform,  ///< QSGD: levels -s .. s of N / s each
  ternary,  ///< TernGrad: -N, 0, N
  sign,     ///< -N, N; a zero of either sign goes to N
  natural,  ///< 0 and powers of two
  bf16,     ///< to the nearest, ties to even; what is too large goes to the largest
  f16,      ///< the same
  e4m3,     ///< the same of x * 448 / N: 8 bits, OCP's type without infinities
  e5m2,     ///< the same of x * 57344 / N
};

enum class Norm : std::uint8_t {
  max,  ///< of the magnitudes
  l2,   ///< uniform: the Euclidean norm; sign: the root of the mean square
  l1,   ///< sign only: the mean magnitude
};

/// How a value between two symbols chooses.
enum class Rounding : std::uint8_t { random, nearest };

struct QuantiseOptions {
  QuantiserKind kind = QuantiserKind::uniform;
  unsigned levels = 127;            ///< uniform: s, 1 to 32767; above 127 symbols take two bytes
  std::size_t bucket_values = 512;  ///< values that share a scale; 0: all
  Norm norm = Norm::max;            ///< uniform: max or l2; sign: l1 or l2
  Rounding rounding = Rounding::random;  ///< of uniform; natural and ternary are random always
  float clip_deviations = 0;  ///< ternary: magnitudes above this many root mean squares of their
                              ///< bucket are clipped (2.5 in the paper), 1 or more; 0: none
};

using Symbols = std::variant<std::vector<std::uint8_t>, std::vector<std::uint16_t>>;

/// What a rank sends.
struct Quantised {
  Symbols symbols;            ///< one a value; bytes if they fit
  std::vector<float> scales;  ///< one a bucket, finite and not negative; may be empty
  std::size_t size() const noexcept;
};

/// Throws invalid_argument and names the option.
void check_options(const QuantiseOptions& options);

/// Scales that n values have; 0 for natural, bf16 and f16.
std::size_t scale_count(const QuantiseOptions& options, std::size_t n) noexcept;

/// Quantises with scales of the values' own. Value i takes draw draws.first + i; a run that starts
/// at value f of a longer array, f a multiple of the bucket, takes first + f. False if a value is
/// NaN or infinite: then `out` is empty. `out` keeps its memory between calls.
[[nodiscard]] bool quantise(std::span<const float> values, const QuantiseOptions& options,
                            const Draws& draws, Quantised& out);

}  // namespace gradwire::lossy
