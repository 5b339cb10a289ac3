#include "lossless/tensor_decoder.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/counted.h"
#include "base/fail.h"
#include "lossless/chunk/sequence_cursor.h"
#include "lossless/fast/block_decoder.h"
#include "lossless/fast/matrix.h"
#include "lossless/hybrid_huffman/decoder.h"
#include "lossless/repeats/decoder.h"
#include "lossless/scaled/factor.h"
#include "lossless/scaled/side_info.h"
#include "stages/split/words.h"

namespace gradwire::lossless {

TensorDecoder::TensorDecoder(const frame::TensorBody& body, bool verify)
    : body_(&body), verify_(verify && body.checksums) {
  if (is_cascade()) {
    matrix_ = fast::read_matrix(body);
    return;
  }
  if (body.header.pipeline == frame::Pipeline::repeats ||
      body.header.pipeline == frame::Pipeline::hybrid_huffman)
    return;
  tables_ = read_tables(body[frame::Section::tables]);
  grid_ = read_grid(body);
  const bool kernels = body.header.elements > 0 && body.header.pipeline == frame::Pipeline::kernels;
  if (body[frame::Section::taps].present != kernels) {
    fail(ErrorKind::corrupt, "section taps: {}, given the pipeline of this tensor",
         kernels ? "required" : "must be absent");
  }
  if (kernels) {
    ByteReader in = body[frame::Section::taps].reader();
    taps_ = predict::read_taps(in, static_cast<unsigned>(body.header.kernels.taps));
  }
  prepare_coders();
  if (verify_ && body.header.elements == 0) frame::verify_chunk(body, 0, {}, {});
}

void TensorDecoder::prepare_coders() {
  if (body_->header.pipeline != frame::Pipeline::scaled) {
    for (const entropy::Table& table : tables_) {
      if (table.base != 0)
        fail(ErrorKind::corrupt, "table base: got {}, expected 0 in this pipeline", table.base);
    }
  }
  const frame::TensorHeader& header = body_->header;
  if (header.pipeline == frame::Pipeline::planes) {
    if (header.elements == 0) return;
    for (std::size_t b = 0; b < header.element_bytes(); ++b) {
      if (header.planes[b].mode == frame::PlaneMode::coded)
        first_.add(tables_, header.planes[b].value, 256, header.elements, "plane table");
    }
    for (std::uint64_t c = 0; c < body_->index.size(); ++c) {
      const frame::ChunkEntry& entry = body_->index[c];
      const bool wrong = entry.kind == frame::ChunkKind::mapped ||
                         (entry.kind == frame::ChunkKind::coded && entry.table != 0);
      if (wrong) refuse(c, "has a kind or table that pipeline planes does not allow");
    }
    return;
  }
  if (header.factor != 0) {
    third_.add(tables_, header.correction_table, kCorrectionAlphabet, header.elements,
               "correction_table");
  }
  const bool kernels = header.pipeline == frame::Pipeline::kernels;
  const unsigned alphabet =
      kernels ? predict::kernel_alphabet(taps_.effort) : header.scaled.alphabet();
  for (const frame::ChunkEntry& entry : body_->index) {
    if (entry.kind != frame::ChunkKind::coded && entry.kind != frame::ChunkKind::mapped) continue;
    first_.add(tables_, entry.table, header.scaled.joint ? kCountAlphabet : alphabet,
               header.elements, "chunk table");
    if (kernels) second_.add(tables_, entry.second, alphabet, header.elements, "table of tap 0");
    if (!kernels && body_->has_second)
      second_.add(tables_, entry.second, kCountAlphabet, header.elements, "table of counts");
    if (kernels && header.kernels.counted)
      third_.add(tables_, entry.second + 1u, kCountAlphabet, header.elements, "table of counts");
  }
}

void TensorDecoder::refuse(std::uint64_t c, const char* what) const {
  fail(ErrorKind::corrupt, "chunk {} at byte {}: {}", c, body_->chunk_offset(c), what);
}

void TensorDecoder::decode_sequence(const DecoderSet& set, std::size_t table, std::size_t n,
                                    SequenceCursor& cursor, std::uint8_t* symbols,
                                    std::uint64_t c) const {
  const std::size_t streams = streams_of(table);
  const auto sizes = cursor.sizes.first(streams);
  if (!set.decoder(table).decode(cursor.at, sizes, n, body_->header.streams_log2, symbols,
                                 std::exchange(cursor.ahead, {}))) {
    refuse(c, "has streams that are invalid for their code table");
  }
  for (const std::uint16_t size : sizes) cursor.at += size;
  cursor.sizes = cursor.sizes.subspan(streams);
}

void TensorDecoder::decode_coded(std::uint64_t c, std::span<std::uint8_t> out,
                                 Scratch& scratch) const {
  const frame::TensorHeader& header = body_->header;
  if (is_cascade()) {
    fast::BlockDecoder blocks(*body_, c, matrix_, scratch.blocks);
    std::uint8_t* dst = out.data();
    while (const std::size_t n = blocks.next(dst)) {
      blocks.write(0, n, dst);
      dst += n * header.element_bytes();
    }
    return;
  }
  if (header.pipeline == frame::Pipeline::hybrid_huffman)
    return hybrid_huffman::decode_chunk(*body_, c, scratch.hybrid, out);
  if (header.pipeline == frame::Pipeline::repeats) return decode_repeats(*body_, c, out, scratch);
  if (header.pipeline == frame::Pipeline::planes) return decode_planes(c, out, scratch);
  if (header.pipeline == frame::Pipeline::kernels) {
    return split::with_word(header.dtype, [&](auto word) {
      if constexpr (sizeof word < 8) decode_kernels<decltype(word)>(c, out, scratch);
    });
  }
  const bool in_planes = predict::fills_octets(float_format(header.dtype), header.scaled);
  split::with_record(header.dtype, in_planes, [&](auto word, auto record) {
    decode_scaled<decltype(word), decltype(record)>(c, out, scratch);
  });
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
    decode_coded(c, out, scratch);
  }
  verify_decoded(c, out, scratch.side_bytes);
}

void TensorDecoder::decode_blocks(Scratch& scratch,
                                  const std::function<void(std::uint64_t, ByteSpan)>& sink) const {
  constexpr std::size_t kSliceBytes = 8192;
  const frame::TensorHeader& header = body_->header;
  const std::size_t width = header.element_bytes();
  const std::size_t slice = is_cascade() ? kSliceBytes / width : header.chunk_size(0);
  std::uint8_t* const values = cascade::aligned_room(scratch.values, slice * width);
  for (std::uint64_t c = 0; c < body_->index.size(); ++c) {
    std::uint64_t first = c * header.chunk_elements;
    const std::size_t size = header.chunk_size(c);
    const frame::ChunkKind kind = body_->index[c].kind;
    if (kind == frame::ChunkKind::stored) {
      verify_coded(c);
      verify_decoded(c, body_->chunk(c), 0);
      sink(first, body_->chunk(c));
    } else if (kind == frame::ChunkKind::constant || !is_cascade()) {
      // The slice is the whole chunk, or else all slices are equal.
      decode_chunk(c, {values, std::min(slice, size) * width}, scratch, {});
      for (std::size_t at = 0; at < size; at += slice)
        sink(first + at, {values, std::min(slice, size - at) * width});
    } else {
      verify_coded(c);
      fast::BlockDecoder blocks(*body_, c, matrix_, scratch.blocks);
      while (const std::size_t n = blocks.next(nullptr)) {
        for (std::size_t at = 0; at < n; at += slice) {
          const std::size_t count = std::min(slice, n - at);
          blocks.write(at, count, values);
          sink(first + at, {values, count * width});
        }
        first += n;
      }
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
