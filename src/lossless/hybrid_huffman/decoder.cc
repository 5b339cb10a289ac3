#include "lossless/hybrid_huffman/decoder.h"

#include <algorithm>

#include "base/fail.h"
#include "lossless/hybrid_huffman/d_huff.h"
#include "lossless/hybrid_huffman/exponent_prediction.h"
#include "lossless/hybrid_huffman/h_huff.h"
#include "lossless/hybrid_huffman/symbols.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

void decode_block(BlockChoice choice, ByteReader& in, std::size_t n, Workspace& work,
                  std::span<std::uint8_t> values) {
  const std::span symbols = work.symbols(n);
  const std::span residuals = work.residuals(n);

  const Prediction prediction{.predictor = choice.predictor, .first = in.u8("first prediction")};
  if (choice.fixed_table) {
    h_huff::decode(*choice.fixed_table, in, symbols, {values});
  } else {
    d_huff::decode(in, symbols, {values});
  }
  to_residuals(choice.predictor, symbols, in, residuals.data());
  restore_exponents(prediction, residuals);
  work.fields().join(residuals, in, values);
}

}  // namespace

void decode_chunk(const frame::TensorBody& body, std::uint64_t c, Workspace& work,
                  std::span<std::uint8_t> values) {
  const frame::ChunkEntry& entry = body.index[c];
  const std::size_t width = body.header.element_bytes();
  ByteReader in(body.chunk(c), body.chunk_offset(c));

  const bool has_zeros = entry.kind == frame::ChunkKind::mapped;
  const std::span nonzero =
      has_zeros ? work.zeros().read_locations(in, values.size() / width, width) : values;
  const std::size_t count = nonzero.size() / width;
  if (entry.blocks != block_count(count)) {
    fail(ErrorKind::corrupt, "chunk {} at byte {}: the index has {} blocks for {} nonzero values",
         c, body.chunk_offset(c), entry.blocks, count);
  }

  work.fields().start_chunk(body.header.dtype);
  for (std::size_t b = 0; b < entry.blocks; ++b) {
    const std::size_t n = std::min(kBlockValues, count - b * kBlockValues);
    decode_block(BlockChoice::from_byte(entry.block_choices[b], c), in, n, work,
                 nonzero.subspan(b * kBlockValues * width, n * width));
  }
  if (has_zeros) {
    work.zeros().read_signs(in);
    work.zeros().restore(values, width);
  }
  in.expect_end("chunk");
}

}  // namespace gradwire::lossless::hybrid_huffman
