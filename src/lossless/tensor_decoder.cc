#include "lossless/tensor_decoder.h"

#include <algorithm>
#include <cstring>

#include "lossless/fast/decoder.h"
#include "lossless/hybrid_huffman/pipeline.h"
#include "lossless/kernels/decoder.h"
#include "lossless/planes/decoder.h"
#include "lossless/repeats/decoder.h"
#include "lossless/scaled/decoder.h"
#include "stages/cascade/cascade.h"

namespace gradwire::lossless {
namespace {

void decode_nested(const frame::TensorBody& body, std::span<std::uint8_t> out, Scratch& scratch) {
  TensorDecoder(body, false).decode_all(out, scratch);
}

std::unique_ptr<ChunkDecoder> make_chunk_decoder(const frame::TensorBody& body) {
  switch (body.header.pipeline) {
    case frame::Pipeline::scaled:
      return make_scaled_decoder(body);
    case frame::Pipeline::kernels:
      return make_kernel_decoder(body);
    case frame::Pipeline::cascade:
      return make_fast_decoder(body);
    case frame::Pipeline::hybrid_huffman:
      return make_hybrid_huffman_decoder(body);
    case frame::Pipeline::repeats:
      return make_repeats_decoder(body, decode_nested);
    default:  // read_tensor_body has refused lossy bodies and deltas.
      return make_plane_decoder(body);
  }
}

}  // namespace

TensorDecoder::TensorDecoder(const frame::TensorBody& body, bool verify)
    : TensorDecoder(body, verify, make_chunk_decoder(body)) {}

TensorDecoder::TensorDecoder(const frame::TensorBody& body, bool verify,
                             std::unique_ptr<ChunkDecoder> chunks)
    : body_(&body), verify_(verify && body.checksums), chunks_(std::move(chunks)) {
  if (verify_ && body.header.elements == 0) frame::verify_chunk(body, 0, {}, {});
}

void TensorDecoder::decode_all(std::span<std::uint8_t> out, Scratch& scratch) const {
  const frame::TensorHeader& header = body_->header;
  const std::size_t width = header.element_bytes();
  for (std::uint64_t c = 0; c < header.chunk_count(); ++c)
    decode_chunk(c, out.subspan(c * header.chunk_elements * width, header.chunk_size(c) * width),
                 scratch);
}

void TensorDecoder::decode_chunk(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch,
                                 ByteSpan ahead) const {
  const frame::ChunkEntry& entry = body_->index[c];
  const ByteSpan bytes = body_->chunk(c);
  const std::size_t width = body_->header.element_bytes();
  scratch.side_bytes = 0;
  scratch.ahead = ahead;
  verify_coded(c);
  if (entry.kind == frame::ChunkKind::stored) {
    std::memcpy(out.data(), bytes.data(), out.size());
  } else if (entry.kind == frame::ChunkKind::constant && bytes.empty()) {
    std::memset(out.data(), 0, out.size());
  } else if (entry.kind == frame::ChunkKind::constant) {
    for (std::size_t at = 0; at < out.size(); at += width)
      std::memcpy(out.data() + at, bytes.data(), width);
  } else {
    chunks_->decode(c, out, scratch);
  }
  verify_decoded(c, out, scratch.side_bytes);
}

void TensorDecoder::decode_blocks(Scratch& scratch, const ValueSink& sink) const {
  const frame::TensorHeader& header = body_->header;
  const std::size_t width = header.element_bytes();
  const std::size_t slice = chunks_->slice_elements();
  std::uint8_t* const values = cascade::aligned_room(scratch.values, slice * width);
  for (std::uint64_t c = 0; c < body_->index.size(); ++c) {
    const std::uint64_t first = c * header.chunk_elements;
    const std::size_t size = header.chunk_size(c);
    const frame::ChunkKind kind = body_->index[c].kind;
    if (kind == frame::ChunkKind::stored) {
      verify_coded(c);
      verify_decoded(c, body_->chunk(c), 0);
      sink(first, body_->chunk(c));
    } else if (kind == frame::ChunkKind::constant || !frame::checks_coded_bytes(header.pipeline)) {
      // The slice is the whole chunk, or else all slices are equal.
      decode_chunk(c, {values, std::min(slice, size) * width}, scratch, {});
      for (std::size_t at = 0; at < size; at += slice)
        sink(first + at, {values, std::min(slice, size - at) * width});
    } else {
      verify_coded(c);
      scratch.ahead = {};
      chunks_->decode_slices(c, values, scratch, sink);
    }
  }
}

void TensorDecoder::verify_coded(std::uint64_t c) const {
  if (verify_ && frame::checks_coded_bytes(body_->header.pipeline))
    frame::check_checksum(*body_, c, frame::coded_checksum(body_->head_hash, c, body_->chunk(c)));
}

void TensorDecoder::verify_decoded(std::uint64_t c, ByteSpan values, std::size_t side_bytes) const {
  if (verify_ && !frame::checks_coded_bytes(body_->header.pipeline))
    frame::verify_chunk(*body_, c, values, body_->chunk(c).first(side_bytes));
}

}  // namespace gradwire::lossless
