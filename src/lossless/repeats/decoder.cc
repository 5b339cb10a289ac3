#include "lossless/repeats/decoder.h"

#include <zstd.h>

#include "base/fail.h"

namespace gradwire::lossless {
namespace {

void decode_zstd(const frame::TensorBody& body, std::uint64_t c, std::span<std::uint8_t> out) {
  // The magic number keeps input away from zstd's decoders of legacy formats.
  const ByteSpan in = body.chunk(c);
  if (in.size() < sizeof(std::uint32_t) || load<std::uint32_t>(in.data()) != ZSTD_MAGICNUMBER ||
      ZSTD_getFrameContentSize(in.data(), in.size()) != out.size() ||
      ZSTD_findFrameCompressedSize(in.data(), in.size()) != in.size() ||
      ZSTD_decompress(out.data(), out.size(), in.data(), in.size()) != out.size()) {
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
