// A gradient in its own dtype, and the passes that only read it.
#pragma once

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
/// The squares of each run of so many values are summed in lanes, and then the runs in order.
inline constexpr std::size_t kRunValues = 2048;
/// It has the same bits on every CPU and with any number of threads, because checkpoints hold it.
/// It is not finite if any element is not.
double squared_norm(const Gradient& gradient);

}  // namespace gradwire::feedback
