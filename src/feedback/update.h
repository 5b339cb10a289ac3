// The one pass over its state that error feedback makes in a step. It reads the gradient in its own
// dtype, updates the residual and the momentum, and notes the largest magnitude of each cache line
// of the residual. Selection then reads only the lines that can hold a large value.
//
// Products and sums are rounded one by one in the order written, so every CPU gives the same bits.
#pragma once

#include <bit>
#include <span>

#include "feedback/gradient.h"

namespace gradwire::feedback {

/// These bits order magnitudes as floats do. They are signed, for which SSE2 has a comparison.
inline std::int32_t magnitude_bits(float value) noexcept {
  return static_cast<std::int32_t>(std::bit_cast<std::uint32_t>(value) & 0x7fffffffU);
}

inline constexpr auto kLeastKeptBits = std::bit_cast<std::int32_t>(0x1p-110F);

/// Values that decay towards zero would become subnormal, which many CPUs handle slowly, and would
/// stay so. This returns zero for them long before, whatever the CPU's own mode of flushing is.
inline float flushed(float value) noexcept {
  return magnitude_bits(value) < kLeastKeptBits ? 0.0F : value;
}

/// With g = `gradient` times the gradient, the momentum u and the residual v become
///   u = m u + g,    v = `residual` v + u          without Nesterov momentum, and
///   u = m (u + g),  v = `residual` v + u + g      with it.
/// u is stored `flushed`, and so is v before a factor below 1 is applied.
struct Factors {
  float gradient = 1;
  float momentum = 0;  ///< m
  float residual = 1;
  bool nesterov = false;
  /// The gradient is a further micro-batch of the last step, so the momentum does not decay again.
  bool accumulates = false;
};

/// The values for which one maximum is noted.
inline constexpr std::size_t kLineValues = 16;
/// The residual is padded with zeros to a multiple of this.
inline constexpr std::size_t kGroupValues = 8 * kLineValues;

/// How far ahead the arrays are prefetched. The hardware stops doing so at the end of each page.
inline constexpr std::size_t kBytesAhead = 2048;
/// The gradient is prefetched further, because it may be checked a block ahead of the update.
inline constexpr std::size_t kGradientBytesAhead = 65536;

/// The arrays of a whole tensor. Without `momentum`, u is g. Without `maxima`, none are noted.
struct Arrays {
  float* residual = nullptr;
  float* momentum = nullptr;
  float* maxima = nullptr;
  /// If set, this is the gradient's own memory. It is zeroed as it is read, while it is in cache.
  std::uint8_t* spent = nullptr;
};

/// Updates the elements from `first` on, and returns the largest magnitude that it has written.
/// Threads may update ranges that share no group.
float update(const Gradient& gradient, std::size_t first, const Factors& factors,
             const Arrays& arrays);

/// Whether `update` would write only finite values. It is slow, and needed only near overflow.
bool update_is_finite(const Gradient& gradient, std::size_t first, const Factors& factors,
                      const Arrays& arrays);

}  // namespace gradwire::feedback
