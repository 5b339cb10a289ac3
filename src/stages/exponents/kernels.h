// Level 0's float transforms, one table per instruction set (docs/spec/format.md 13.1, 13.2).
// In: a block of floats, or its byte planes.
// Out: the other form; exponents minus their prediction from row and column scales.
// Assumes: elements are accessed exactly and may be unaligned. The exponents and scales given to
// fit_rows, subtract and add have 64 accessible bytes of padding.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>

namespace gradwire::exponents {

/// How far ahead split and join prefetch the elements.
inline constexpr std::size_t kPrefetchBytes = 2048;

enum class Layout : std::uint8_t { bf16, f16, f32, bf16_in_f32 };

constexpr std::size_t element_bytes(Layout layout) noexcept {
  return layout == Layout::bf16 || layout == Layout::f16 ? 2 : 4;
}
constexpr std::size_t plane_count(Layout layout) noexcept {
  if (layout == Layout::f32) return 4;
  return layout == Layout::f16 ? 3 : 2;
}

/// The exponent, the sign with 7 fraction bits, and up to two planes of further fraction bits.
using Planes = std::array<std::uint8_t*, 4>;
using ConstPlanes = std::array<const std::uint8_t*, 4>;

template <typename Byte>
std::array<Byte*, 4> advanced(std::array<Byte*, 4> planes, std::size_t n) noexcept {
  for (Byte*& plane : planes) plane += n;
  return planes;
}

struct SplitResult {
  std::size_t zero_exponents = 0;
  bool has_low_bits = false;  ///< in the lower half of an f32; bf16_in_f32 planes are then invalid
};

/// A block's position in a matrix. A segment is the part of one row that lies in the block.
struct Segments {
  std::size_t elements;
  std::size_t columns;
  std::size_t first_column;
  const std::uint8_t* column_scales;
};

constexpr std::size_t segment_count(const Segments& block) noexcept {
  return (block.first_column + block.elements + block.columns - 1) / block.columns;
}

/// A row scale is fitted to runs of 32 elements that start this far apart: at most 12 runs.
constexpr std::size_t sample_stride(std::size_t length) noexcept {
  return 32 * std::max<std::size_t>(length / 192, 1);
}

/// The row scale, in half octaves, from sums over the `count` sampled nonzero exponents. `bias` is
/// the same for a whole tensor and moves typical scales into the range of a byte.
constexpr std::uint8_t row_scale(std::uint32_t exponent_sum, std::uint32_t column_sum,
                                 std::uint32_t count, int bias) noexcept {
  if (count == 0) return 0;
  const std::uint32_t mean = (2 * exponent_sum + 256 * count - column_sum + count / 2) / count;
  return static_cast<std::uint8_t>(std::clamp(static_cast<int>(mean) - 256 + bias, 0, 255));
}

struct Kernels {
  SplitResult (*split)(Layout layout, const std::uint8_t* src, std::size_t n, Planes planes);
  /// Returns false if a byte of an f16 plane does not fit its field.
  bool (*join)(Layout layout, ConstPlanes planes, std::size_t n, std::uint8_t* dst);
  /// Writes one scale per segment.
  void (*fit_rows)(const std::uint8_t* src, Segments block, int bias, std::uint8_t* row_scales);
  /// dst = src - prediction and dst = src + prediction, modulo 256; the two must not overlap.
  void (*subtract)(const std::uint8_t* src, Segments block, const std::uint8_t* row_scales,
                   std::uint8_t* dst);
  void (*add)(const std::uint8_t* src, Segments block, const std::uint8_t* row_scales,
              std::uint8_t* dst);
};

const Kernels& scalar_kernels() noexcept;
/// The table for simd::target().
const Kernels& kernels() noexcept;

}  // namespace gradwire::exponents
