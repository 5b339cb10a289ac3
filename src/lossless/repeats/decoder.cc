#include "lossless/repeats/decoder.h"

#include "base/fail.h"
#include "base/zstd/library.h"
#include "lossless/tensor_decoder.h"

namespace gradwire::lossless {
namespace {

void decode_zstd(const frame::TensorBody& body, std::uint64_t c, std::span<std::uint8_t> out) {
  const zstd::Library* const library = zstd::library();
  if (library == nullptr) {
    fail(ErrorKind::unsupported,
         "chunk {} at byte {}: needs zstd's shared library, release 1.4 or later, which could not "
         "be loaded; install it (Debian: libzstd1)",
         c, body.chunk_offset(c));
  }
  // The magic number keeps input away from zstd's decoders of legacy formats.
  constexpr std::uint32_t kZstdMagic = 0xFD2FB528;
  const ByteSpan in = body.chunk(c);
  if (in.size() < sizeof kZstdMagic || load<std::uint32_t>(in.data()) != kZstdMagic ||
      library->content_size(in.data(), in.size()) != out.size() ||
      library->frame_size(in.data(), in.size()) != in.size() ||
      library->decompress(out.data(), out.size(), in.data(), in.size()) != out.size()) {
    fail(ErrorKind::corrupt,
         "chunk {} at byte {}: expected one valid zstd frame that holds {} bytes", c,
         body.chunk_offset(c), out.size());
  }
}

void decode_nested(const frame::TensorBody& body, std::uint64_t c, std::span<std::uint8_t> out,
                   Scratch& scratch) {
  const std::size_t at = body.chunk_offset(c);
  const frame::TensorHeader header = frame::peek_tensor_header(body.chunk(c), at);
  if (header.dtype != body.header.dtype || header.bytes() != out.size() ||
      header.pipeline == frame::Pipeline::repeats) {
    fail(ErrorKind::corrupt,
         "chunk {} at byte {}: expected a nested body of {} {} elements in another pipeline", c, at,
         body.header.chunk_size(c), dtype_name(body.header.dtype));
  }
  const frame::TensorBody nested = frame::read_tensor_body(body.chunk(c), 0, at, false, out.size());
  TensorDecoder(nested, false).decode_all(out, scratch);
}

}  // namespace

void decode_repeats(const frame::TensorBody& body, std::uint64_t c, std::span<std::uint8_t> out,
                    Scratch& scratch) {
  if (body.index[c].kind == frame::kZstdChunk) {
    decode_zstd(body, c, out);
  } else {
    decode_nested(body, c, out, scratch);
  }
  scratch.side_bytes = body.chunk(c).size();
}

}  // namespace gradwire::lossless
