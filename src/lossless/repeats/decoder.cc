#include "lossless/repeats/decoder.h"

#include "base/fail.h"
#include "base/zstd/library.h"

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

frame::TensorBody read_nested(const frame::TensorBody& body, std::uint64_t c, std::size_t bytes) {
  const std::size_t at = body.chunk_offset(c);
  const frame::TensorHeader header = frame::peek_tensor_header(body.chunk(c), at);
  if (header.dtype != body.header.dtype || header.bytes() != bytes ||
      header.pipeline == frame::Pipeline::repeats) {
    fail(ErrorKind::corrupt,
         "chunk {} at byte {}: expected a nested body of {} {} elements in another pipeline", c, at,
         body.header.chunk_size(c), dtype_name(body.header.dtype));
  }
  return frame::read_tensor_body(body.chunk(c), 0, at, false, bytes);
}

class RepeatsDecoder final : public ChunkDecoder {
 public:
  RepeatsDecoder(const frame::TensorBody& body, DecodeNested decode_nested)
      : ChunkDecoder(body), decode_nested_(decode_nested) {}

  void decode(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const override {
    if (body().index[c].kind == frame::kZstdChunk) {
      decode_zstd(body(), c, out);
    } else {
      decode_nested_(read_nested(body(), c, out.size()), out, scratch);
    }
    scratch.side_bytes = body().chunk(c).size();
  }

 private:
  DecodeNested decode_nested_;
};

}  // namespace

std::unique_ptr<ChunkDecoder> make_repeats_decoder(const frame::TensorBody& body,
                                                   DecodeNested decode_nested) {
  return std::make_unique<RepeatsDecoder>(body, decode_nested);
}

}  // namespace gradwire::lossless
