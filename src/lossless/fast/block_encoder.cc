#include "lossless/fast/block_encoder.h"

#include <algorithm>

#include "base/simd/simd.h"
#include "lossless/fast/matrix.h"

namespace gradwire::lossless::fast {
namespace {

/// A zero map is worth its time once more than one exponent in this many is zero.
constexpr std::size_t kZeroMapShare = 64;

bool repeats(const std::uint8_t* src, std::size_t bytes, std::size_t period) {
  return std::memcmp(src, src + period, bytes - period) == 0;
}

bool is_zero(const std::uint8_t* src, std::size_t bytes) {
  return src[0] == 0 && repeats(src, bytes, 1);
}

/// Whether a plane has a nonzero byte at an element whose exponent is zero.
bool has_unmapped_bits(const std::uint8_t* plane, const std::uint8_t* exponent, std::size_t n) {
  return simd::dispatch([=] {
    std::uint8_t bits = 0;
    for (std::size_t i = 0; i < n; ++i)
      bits |= static_cast<std::uint8_t>(plane[i] & (exponent[i] == 0 ? 255U : 0U));
    return bits != 0;
  });
}

template <std::size_t Width>
void gather_plane(const std::uint8_t* src, std::size_t n, std::uint8_t* plane) {
  for (std::size_t i = 0; i < n; ++i) plane[i] = src[i * Width];
}

}  // namespace

BlockEncoder::BlockEncoder(const TensorView& tensor, const Matrix& matrix, BlockMemory& memory)
    : dtype_(tensor.dtype),
      width_(element_size(tensor.dtype)),
      data_(tensor.data.data()),
      matrix_(&matrix),
      memory_(&memory) {}

frame::ChunkEntry BlockEncoder::encode_chunk(std::uint64_t first, std::size_t n,
                                             std::uint8_t* dst) {
  const std::uint8_t* const src = data_ + first * width_;
  const std::size_t bytes = n * width_;
  if (repeats(src, bytes, width_)) {
    std::memcpy(dst, src, width_);
    return {.kind = frame::ChunkKind::constant, .length = is_zero(src, width_) ? 0 : width_};
  }
  std::uint8_t* end = dst;
  for (std::size_t at = 0; at < n; at += kBlockElements) {
    const std::size_t count = std::min(kBlockElements, n - at);
    const std::uint8_t* const block = src + at * width_;
    std::uint8_t* const start = end;
    const std::size_t distance =
        std::max(memory_->prefetch_distance(), count * width_ + exponents::kPrefetchBytes);
    memory_->work().ahead =
        Prefetcher(block, distance, count == kBlockElements ? count * width_ : 0, end, last_bytes_,
                   last_bytes_);
    if (is_zero(block, count * width_)) {
      *end++ = kAllZero;
    } else {
      end = has_exponents(dtype_) ? encode_floats(first + at, count, end)
                                  : encode_bytes(block, count, end);
    }
    last_bytes_ = end - start;
    // Giving up as soon as the chunk has grown keeps the next block within the slack.
    if (end >= dst + std::min(bytes, (at + count) * width_ + 256)) {
      std::memcpy(dst, src, bytes);
      return {.kind = frame::ChunkKind::stored, .length = bytes};
    }
  }
  return {.kind = frame::ChunkKind::coded, .length = static_cast<std::uint64_t>(end - dst)};
}

std::uint8_t* BlockEncoder::encode_bytes(const std::uint8_t* src, std::size_t n,
                                         std::uint8_t* dst) {
  static constexpr std::array kGather{
      gather_plane<1>,
      gather_plane<2>,
      gather_plane<4>,
      gather_plane<8>,
  };
  std::uint8_t* const plane = memory_->plane(0);
  *dst++ = 0;
  for (std::size_t k = 0; k < width_; ++k) {
    kGather[std::countr_zero(width_)](src + k, n, plane);
    dst = cascade::encode({plane, n}, codes_[k], memory_->work(), dst);
  }
  return dst;
}

std::uint8_t* BlockEncoder::encode_floats(std::uint64_t first, std::size_t n, std::uint8_t* dst) {
  const std::uint8_t* const src = data_ + first * width_;
  // Sign and leading fraction bits are noise. They go straight to their place in a stored stream.
  exponents::Planes planes = memory_->float_planes();
  planes[1] = dst + 2;
  const auto split = exponents::kernels().split;
  exponents::SplitResult found = split(layout_of(dtype_, !had_low_bits_), src, n, planes);
  if (found.has_low_bits && !had_low_bits_) found = split(layout_of(dtype_), src, n, planes);
  had_low_bits_ = found.has_low_bits;
  const bool upper_half_only = dtype_ == DType::f32 && !found.has_low_bits;
  const std::size_t count = plane_count(layout_of(dtype_, upper_half_only));
  const bool mapped = found.zero_exponents > n / kZeroMapShare + 8;
  const std::size_t nonzero = mapped ? n - found.zero_exponents : n;
  *dst++ = static_cast<std::uint8_t>((mapped ? kHasZeroMap : 0U) |
                                     (upper_half_only ? kUpperHalfOnly : 0U));
  if (mapped) {
    std::memcpy(memory_->plane(1), planes[1], n);
    dst = encode_mapped(memory_->float_planes(), count, n, nonzero, dst);
  } else {
    *dst = static_cast<std::uint8_t>(cascade::Mode::stored);
    dst += 1 + n;
    for (std::size_t k = 2; k < count; ++k)
      dst = cascade::encode({planes[k], n}, codes_[k], memory_->work(), dst);
  }
  return encode_exponents(first, n, nonzero, dst);
}

std::uint8_t* BlockEncoder::encode_mapped(const exponents::Planes& planes, std::size_t count,
                                          std::size_t n, std::size_t nonzero, std::uint8_t* dst) {
  const cascade::Kernels& kernels = cascade::kernels();
  cascade::Workspace& work = memory_->work();
  std::uint8_t* const map = memory_->zero_map();
  std::uint8_t* const part = memory_->compacted();
  kernels.mark(planes[0], n, 255, 0, map);
  dst = cascade::encode({map, cascade::bitmap_bytes(n)}, codes_[4], work, dst);
  for (std::size_t k = 1; k < count; ++k) {
    if (k == 1 && nonzero > 0) {
      *dst++ = static_cast<std::uint8_t>(cascade::Mode::stored);
      kernels.compact(planes[k], n, map, true, dst, work.ahead);
      dst += nonzero;
    } else {
      kernels.compact(planes[k], n, map, true, part, work.ahead);
      dst = cascade::encode({part, nonzero}, codes_[k], work, dst);
    }
    if (has_unmapped_bits(planes[k], planes[0], n)) {  // negative zeros or subnormals
      kernels.compact(planes[k], n, map, false, part, work.ahead);
      dst = cascade::encode({part, n - nonzero}, codes_[4 + k], work, dst);
    } else {
      *dst++ = static_cast<std::uint8_t>(cascade::Mode::constant);
      *dst++ = 0;
    }
  }
  return dst;
}

std::uint8_t* BlockEncoder::encode_exponents(std::uint64_t first, std::size_t n,
                                             std::size_t nonzero, std::uint8_t* dst) {
  std::uint8_t* symbols = memory_->plane(0);
  if (matrix_->columns > 0) {
    // Row scales span 128 octaves: all of f16, and 2^-95 to 2^32 of the wider formats.
    const int bias = (dtype_ == DType::f16 ? 64 : -64) + (matrix_->has_scales ? kNeutralScale : 0);
    const exponents::Segments block = segments_of(*matrix_, first, n);
    exponents::kernels().fit_rows(symbols, block, bias, dst);
    exponents::kernels().subtract(symbols, block, dst, memory_->residuals());
    symbols = memory_->residuals();
    dst += segment_count(block);
  }
  if (nonzero < n) {
    cascade::kernels().compact(symbols, n, memory_->zero_map(), true, memory_->compacted(),
                               memory_->work().ahead);
    symbols = memory_->compacted();
  }
  return cascade::encode({symbols, nonzero}, codes_[0], memory_->work(), dst);
}

}  // namespace gradwire::lossless::fast
