// Packed arrays (docs/spec/format.md 11.3): elements as they are, or losslessly coded where
// that is less. In: elements of one dtype; or the payload of a section. Out: the payload; or the
// elements. Assumes: the reader knows dtype and count; nothing else of the bytes, behind which 16
// more can be read.
#pragma once

#include <optional>

#include "base/buffer.h"
#include "frame/sections.h"
#include "lossless/chunk/scratch.h"
#include "lossless/tensor_encoder.h"

namespace gradwire::lossy {

/// The bandwidth of the link that a message takes, or 0 if it is unknown. A file has none.
using Link = std::optional<double>;

/// Appends an array, which is coded as a tensor of these dims. `body` is working memory. In a
/// message, u8 elements are bit-packed unless entropy coding is shorter, and entropy coding is
/// skipped where it costs more time than it saves on the link.
void write_packed(DType dtype, std::span<const std::uint64_t> dims, ByteSpan elements,
                  Link link_bytes_per_s, lossless::EncoderMemory& memory, Bytes& body, Bytes& out);

/// Whether entropy coding these elements is expected to save time; true without a bandwidth.
bool entropy_coding_pays(DType dtype, ByteSpan elements, Link link_bytes_per_s);

/// The size of an array in a message, without entropy coding.
std::size_t uncoded_bytes(DType dtype, ByteSpan elements) noexcept;

/// An array that allows random access.
struct PackedView {
  ByteSpan bytes;
  unsigned bits = 0;  ///< per element if bit-packed, else 0
};

/// The result points into the section, or into `storage` if it had to be entropy-decoded.
PackedView read_packed(const frame::Span& section, const char* field, DType dtype,
                       std::span<const std::uint64_t> dims, bool is_message,
                       lossless::Scratch& scratch, Buffer& storage);

/// Bytes of n indices of `bits` bits, 1 to 8.
constexpr std::size_t index_bytes(std::size_t n, unsigned bits) noexcept {
  return n / 8 * bits + (n % 8 * bits + 7) / 8;
}

/// Index i in bits `bits` i and on of a stream of bits, the least of a byte first, zeros behind
/// the last. Throws invalid_argument if sizes do not fit or an index is 2^bits or more.
void pack_indices(std::span<const std::uint8_t> indices, unsigned bits,
                  std::span<std::uint8_t> bytes);

/// Throws invalid_argument if sizes do not fit, corrupt if a bit behind the last index is set.
void unpack_indices(ByteSpan bytes, unsigned bits, std::span<std::uint8_t> indices);

/// The largest; 0 for none.
std::uint32_t largest_of(const std::uint8_t* integers, std::size_t n) noexcept;
std::uint32_t largest_of(const std::uint32_t* integers, std::size_t n) noexcept;

}  // namespace gradwire::lossy
