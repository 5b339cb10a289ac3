// What level 0's encoder and decoder share (docs/spec/format.md 13).
// In: a tensor's dtype and its view as a matrix.
// Out: the geometry and working memory of a block.
// Assumes: one thread per BlockMemory.
#pragma once

#include "gradwire/dtype.h"
#include "stages/cascade/cascade.h"
#include "stages/exponents/kernels.h"

namespace gradwire::lossless::fast {

inline constexpr std::size_t kBlockElements = 16384;
/// How far the encoder may write past a chunk's uncompressed size before it stores the chunk.
/// The worst block is one of f16 with three stored planes, a zero map and the shortest rows.
inline constexpr std::size_t kChunkSlack = kBlockElements + 4096;

/// The first byte of a block.
inline constexpr std::uint8_t kHasZeroMap = 1, kUpperHalfOnly = 2, kAllZero = 4;

/// The view that exponents are predicted in.
struct Matrix {
  std::size_t columns = 0;  ///< 0: no prediction
  bool has_scales = false;
  Bytes column_scales;  ///< zeros without has_scales; followed by cascade::kPadding bytes
  std::vector<std::uint16_t> means;  ///< working memory of fit_matrix
};

inline exponents::Segments segments_of(const Matrix& matrix, std::uint64_t first,
                                       std::size_t n) noexcept {
  return {
      .elements = n,
      .columns = matrix.columns,
      .first_column = static_cast<std::size_t>(first % matrix.columns),
      .column_scales = matrix.column_scales.data(),
  };
}

/// Other dtypes are coded as plain byte planes.
constexpr bool has_exponents(DType dtype) noexcept {
  return dtype == DType::bf16 || dtype == DType::f16 || dtype == DType::f32;
}

constexpr exponents::Layout layout_of(DType dtype, bool upper_half_only = false) noexcept {
  using exponents::Layout;
  if (dtype == DType::f32) return upper_half_only ? Layout::bf16_in_f32 : Layout::f32;
  return dtype == DType::f16 ? Layout::f16 : Layout::bf16;
}

/// Padded arrays of one byte per element of a block.
class BlockMemory {
 public:
  std::uint8_t* plane(std::size_t k) {
    return cascade::aligned_room(planes_, 8 * kStride) + k * kStride;
  }
  exponents::Planes float_planes() { return {plane(0), plane(1), plane(2), plane(3)}; }
  // Floats have at most four planes, which leaves the others for these.
  std::uint8_t* residuals() { return plane(4); }
  std::uint8_t* compacted() { return plane(5); }
  std::uint8_t* zero_map() { return plane(6); }

  cascade::Workspace& work() noexcept { return work_; }
  /// While the encoder codes a block, it prefetches the input this many bytes on. With 0 that is
  /// the next block. A caller whose tensor is in the cache already can point it at the next tensor.
  std::size_t& prefetch_distance() noexcept { return prefetch_distance_; }

 private:
  /// The extra 512 bytes also keep the arrays from sharing cache sets.
  static constexpr std::size_t kStride = kBlockElements + 512;
  static_assert(kStride >= kBlockElements + cascade::kPadding);

  Buffer planes_;
  cascade::Workspace work_;
  std::size_t prefetch_distance_ = 0;
};

}  // namespace gradwire::lossless::fast
