// A gradient in its own dtype, and the passes that only read it.
#pragma once

#include <array>
#include <optional>
#include <span>

#include "base/bytes.h"
#include "base/numeric/half.h"
#include "base/simd/unroll.h"
#include "gradwire/dtype.h"

namespace gradwire::feedback {

/// Elements of f32, bf16 or f16, at any alignment.
// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
struct Gradient {
  DType dtype = DType::f32;
  ByteSpan bytes;
  /// It removes a loss scale without a pass of its own.
  /// Each element stands for its product with this positive number, rounded to f32.
  float scale = 1;
  /// The result of `squared_norm`, once that is known. Later passes then need not check the values.
  std::optional<double> squares = {};
};
// NOLINTEND(readability-redundant-member-init)

inline Gradient gradient_of(std::span<const float> values) noexcept {
  return {.dtype = DType::f32, .bytes = bytes_of(values)};
}
inline std::size_t size_of(const Gradient& gradient) {
  return gradient.bytes.size() / element_size(gradient.dtype);
}
inline Gradient range_of(const Gradient& gradient, std::size_t first, std::size_t n) {
  const std::size_t width = element_size(gradient.dtype);
  return {
      .dtype = gradient.dtype,
      .bytes = gradient.bytes.subspan(first * width, n * width),
      .scale = gradient.scale,
  };
}

/// Writes the values of n elements of `gradient`, which begin at `from`.
inline void widen(const Gradient& gradient, const std::uint8_t* from, std::size_t n,
                  float* to) noexcept {
  const float scale = gradient.scale;
  if (gradient.dtype == DType::bf16) {
    GRADWIRE_INDEPENDENT
    for (std::size_t i = 0; i < n; ++i) to[i] = from_bf16(load<std::uint16_t>(from + 2 * i));
  } else if (gradient.dtype == DType::f16) {
    GRADWIRE_INDEPENDENT
    for (std::size_t i = 0; i < n; ++i) to[i] = from_f16(load<std::uint16_t>(from + 2 * i));
  } else {
    GRADWIRE_INDEPENDENT
    for (std::size_t i = 0; i < n; ++i) to[i] = load<float>(from + 4 * i);
  }
  if (scale == 1) return;
  for (std::size_t i = 0; i < n; ++i) to[i] *= scale;
}

/// The largest magnitude, which is not finite if any element is not.
float largest_magnitude(const Gradient& gradient);

// A GPU follows the same order of additions. In each run of values, every 32nd square goes to the
// same lane, and the lanes are `folded`. So are then 32 runs at a time, until one sum is left.
inline constexpr std::size_t kRunValues = 2048;
using Lanes = std::array<double, 32>;

inline double folded(Lanes lanes) noexcept {
  GRADWIRE_UNROLL
  for (std::size_t half = lanes.size() / 2; half > 0; half /= 2)
    for (std::size_t i = 0; i < half; ++i) lanes[i] += lanes[i + half];
  return lanes[0];
}

/// It has the same bits on every processor and with any number of threads, because checkpoints hold
/// it. It is not finite if any element is not.
double squared_norm(const Gradient& gradient);
/// The same for `size` elements that are zero, except for these values at ascending indices.
double squared_norm(std::size_t size, std::span<const std::uint32_t> indices,
                    std::span<const float> values);

}  // namespace gradwire::feedback
