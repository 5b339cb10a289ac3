#include "nccl/piece_codec.h"

#include "base/fail.h"
#include "base/hash.h"
#include "lossless/fast.h"
#include "lossless/tensor_decoder.h"
#include "lossless/tensor_encoder.h"
#include "nccl/content.h"

namespace gradwire::nccl {
namespace {

std::size_t encode_piece(ByteSpan piece, std::span<std::uint8_t> out) {
  const std::optional<DType> dtype = guess_dtype(piece);
  if (!dtype) return 0;
  const std::array<std::uint64_t, 1> shape{piece.size() / element_size(*dtype)};
  if (lossless::encoded_bound(*dtype, shape[0]) + lossless::kFastSlack > out.size()) return 0;
  thread_local lossless::FastMemory memory;
  return lossless::encode_fast({.dtype = *dtype, .shape = shape, .data = piece}, memory,
                               out.data());
}

void decode_piece(ByteSpan payload, std::span<std::uint8_t> piece) {
  const frame::TensorBody body = frame::read_tensor_body(payload, 0, 0, false, piece.size());
  const frame::TensorHeader& header = body.header;
  if (header.dims.size() != 1 || header.dims[0] * header.element_bytes() != piece.size())
    fail(ErrorKind::corrupt, "its tensor is not a vector of {} bytes", piece.size());
  thread_local lossless::Scratch scratch;
  lossless::TensorDecoder(body, false).decode_all(piece, scratch);
}

class PieceEncoder final : public transport::Encoder {
 public:
  transport::EncodedPiece encode(ByteSpan piece, bool codes, std::span<std::uint8_t> out) override {
    const std::size_t size = codes ? encode_piece(piece, out) : 0;
    if (size == 0 || size >= piece.size()) return {.checksum = hash64(piece)};
    return {.payload_bytes = size, .checksum = hash64(out.first(size))};
  }
};

class PieceDecoder final : public transport::Decoder {
 public:
  std::uint64_t checksum(ByteSpan payload) const override { return hash64(payload); }
  void decode(ByteSpan payload, std::span<std::uint8_t> piece) override {
    decode_piece(payload, piece);
  }
};

}  // namespace

transport::Codec piece_codec() {
  return {
      .make_encoder = [] { return std::make_unique<PieceEncoder>(); },
      .make_decoder = [] { return std::make_unique<PieceDecoder>(); },
  };
}

}  // namespace gradwire::nccl
