#include "lossless/hybrid_huffman/float_fields.h"

#include "base/fail.h"
#include "lossless/fast/block.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

/// Planes 0 to 3 are those of the format, and the next takes a coded stream.
constexpr std::size_t kStreamPlane = 4;

}  // namespace

std::uint8_t* FloatFields::plane(std::size_t k) {
  const std::size_t stride = group_count(size_) * kGroupValues + 2 * cascade::kPadding;
  return cascade::aligned_room(planes_, (kStreamPlane + 1) * stride) + k * stride;
}

void FloatFields::start_chunk(DType dtype) {
  layout_ = fast::layout_of(dtype);
  codes_ = {};
}

std::span<std::uint8_t> FloatFields::split(ByteSpan values) {
  size_ = values.size() / element_bytes(layout_);
  exponents::kernels().split(layout_, values.data(), size_,
                             {plane(0), plane(1), plane(2), plane(3)});
  return {plane(0), size_};
}

void FloatFields::write_fractions(ByteWriter& out) {
  std::uint8_t* const stream = plane(kStreamPlane);
  for (std::size_t k = 1; k < plane_count(layout_); ++k)
    out.bytes({stream, cascade::encode({plane(k), size_}, codes_[k], workspace_, stream)});
}

void FloatFields::join(ByteSpan exponents, ByteReader& in, std::span<std::uint8_t> values) {
  size_ = exponents.size();
  exponents::ConstPlanes planes{exponents.data(), plane(1), plane(2), plane(3)};
  for (std::size_t k = 1; k < plane_count(layout_); ++k)
    planes[k] = cascade::decode(in, size_, workspace_, plane(k));
  if (!exponents::kernels().join(layout_, planes, size_, values.data())) {
    fail(ErrorKind::corrupt, "block before byte {}: an exponent or fraction does not fit f16",
         in.offset());
  }
}

}  // namespace gradwire::lossless::hybrid_huffman
