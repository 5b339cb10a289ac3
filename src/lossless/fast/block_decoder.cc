#include "lossless/fast/block_decoder.h"

#include <algorithm>

#include "base/fail.h"
#include "base/simd/unroll.h"

namespace gradwire::lossless::fast {
namespace {

template <std::size_t Width>
void interleave(std::array<const std::uint8_t*, 8> planes, std::size_t first, std::size_t n,
                std::uint8_t* dst) {
  GRADWIRE_INDEPENDENT
  for (std::size_t i = 0; i < n; ++i) {
    for (std::size_t k = 0; k < Width; ++k) dst[i * Width + k] = planes[k][first + i];
  }
}

}  // namespace

BlockDecoder::BlockDecoder(const frame::TensorBody& body, std::uint64_t chunk, const Matrix& matrix,
                           BlockMemory& memory)
    : in_(body.chunk(chunk), body.chunk_offset(chunk)),
      dtype_(body.header.dtype),
      width_(body.header.element_bytes()),
      position_(chunk * body.header.chunk_elements),
      end_(position_ + body.header.chunk_size(chunk)),
      block_bytes_(in_.left() / ((end_ - position_ + kBlockElements - 1) / kBlockElements)),
      // A checksum has already pulled this chunk into the cache; the next one is still cold.
      prefetch_offset_(body.checksums ? in_.left() : block_bytes_),
      matrix_(&matrix),
      memory_(&memory) {}

std::size_t BlockDecoder::next(const std::uint8_t* destination) {
  const auto n =
      static_cast<std::size_t>(std::min<std::uint64_t>(kBlockElements, end_ - position_));
  if (n == 0) {
    in_.expect_end("chunk");
    return 0;
  }
  memory_->work().ahead =
      Prefetcher(destination, exponents::kPrefetchBytes, destination != nullptr ? n * width_ : 0,
                 in_.rest().data(), prefetch_offset_, block_bytes_);
  flags_ = in_.u8("block flags");
  if (flags_ != kAllZero) {
    const unsigned allowed =
        (has_exponents(dtype_) ? kHasZeroMap : 0U) | (dtype_ == DType::f32 ? kUpperHalfOnly : 0U);
    if ((flags_ & ~allowed) != 0) {
      fail(ErrorKind::corrupt, "block flags at byte {}: {:#04x} is not defined for {}",
           in_.offset() - 1, flags_, dtype_name(dtype_));
    }
    if (has_exponents(dtype_)) {
      read_floats(n);
    } else {
      for (std::size_t k = 0; k < width_; ++k) planes_[k] = read_stream(n, memory_->plane(k));
    }
  }
  position_ += n;
  return n;
}

void BlockDecoder::read_floats(std::size_t n) {
  const std::uint8_t* map = nullptr;
  std::size_t nonzero = n;
  if ((flags_ & kHasZeroMap) != 0) {
    map = read_stream(cascade::bitmap_bytes(n), memory_->zero_map());
    nonzero = cascade::count_bits(map, n, in_);
  }
  const std::size_t count = plane_count(layout_of(dtype_, (flags_ & kUpperHalfOnly) != 0));
  for (std::size_t k = 1; k < 4; ++k) {
    std::uint8_t* const plane = memory_->plane(k);
    planes_[k] = plane;
    if (k < count)
      planes_[k] =
          map != nullptr ? read_mapped_plane(n, map, nonzero, plane) : read_stream(n, plane);
  }
  planes_[0] = read_exponents(n, map, nonzero);
}

const std::uint8_t* BlockDecoder::read_mapped_plane(std::size_t n, const std::uint8_t* map,
                                                    std::size_t nonzero, std::uint8_t* plane) {
  const std::uint8_t* const mapped = read_stream(nonzero, memory_->compacted());
  const std::uint8_t* const others = read_stream(n - nonzero, memory_->residuals());
  if (nonzero < n && std::memcmp(others, others + 1, n - nonzero - 1) == 0) {
    std::memset(plane, others[0], n);
  } else {
    cascade::kernels().expand(others, n, map, false, plane, memory_->work().ahead);
  }
  cascade::kernels().expand(mapped, n, map, true, plane, memory_->work().ahead);
  return plane;
}

const std::uint8_t* BlockDecoder::read_exponents(std::size_t n, const std::uint8_t* map,
                                                 std::size_t nonzero) {
  const bool predicted = matrix_->columns > 0;
  const auto block = predicted ? segments_of(*matrix_, position_, n) : exponents::Segments{};
  const std::uint8_t* const rows =
      predicted ? in_.bytes("row scales", segment_count(block)).data() : nullptr;
  std::uint8_t* const residuals = memory_->residuals();
  std::uint8_t* const plane = memory_->plane(0);
  if (map != nullptr) {
    // Unmapped elements get the residual that makes their exponent zero.
    std::memset(predicted ? plane : residuals, 0, n);
    if (predicted) exponents::kernels().subtract(plane, block, rows, residuals);
    cascade::kernels().expand(read_stream(nonzero, memory_->compacted()), n, map, true, residuals,
                              memory_->work().ahead);
  } else if (const std::uint8_t* const stored = read_stream(n, residuals); stored != residuals) {
    std::memcpy(residuals, stored, n);  // for the padding
  }
  if (!predicted) return residuals;
  exponents::kernels().add(residuals, block, rows, plane);
  return plane;
}

void BlockDecoder::write(std::size_t first, std::size_t n, std::uint8_t* dst) const {
  static constexpr std::array kInterleave{
      interleave<1>,
      interleave<2>,
      interleave<4>,
      interleave<8>,
  };
  if (flags_ == kAllZero) {
    std::memset(dst, 0, n * width_);
    return;
  }
  if (!has_exponents(dtype_)) {
    kInterleave[std::countr_zero(width_)](planes_, first, n, dst);
    return;
  }
  const exponents::ConstPlanes planes{planes_[0], planes_[1], planes_[2], planes_[3]};
  if (!exponents::kernels().join(layout_of(dtype_, (flags_ & kUpperHalfOnly) != 0),
                                 exponents::advanced(planes, first), n, dst)) {
    fail(ErrorKind::corrupt, "block before byte {}: an exponent or fraction does not fit f16",
         in_.offset());
  }
}

}  // namespace gradwire::lossless::fast
