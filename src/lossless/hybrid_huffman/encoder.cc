#include "lossless/hybrid_huffman/encoder.h"

#include <algorithm>

#include "lossless/hybrid_huffman/d_huff.h"
#include "lossless/hybrid_huffman/exponent_prediction.h"
#include "lossless/hybrid_huffman/h_huff.h"
#include "lossless/hybrid_huffman/symbols.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

static_assert(frame::kMaxChunkElements == frame::kMaxChunkBlocks * kBlockValues);

BlockChoice encode_block(ByteSpan values, Settings settings, Workspace& work, ByteWriter& out) {
  const std::span exponents = work.fields().split(values);
  const std::span residuals = work.residuals(exponents.size());
  const std::span symbols = work.symbols(exponents.size());

  const Prediction prediction = predict_exponents(exponents, residuals.data());
  out.u8(prediction.first);
  to_symbols(prediction.predictor, residuals, symbols.data());

  BlockChoice choice{.predictor = prediction.predictor, .fixed_table = {}};
  if (settings.has_dynamic_codes) {
    d_huff::encode(symbols, out);
  } else {
    choice.fixed_table = h_huff::encode(symbols, out);
  }
  write_escapes(symbols, residuals.data(), out);
  work.fields().write_fractions(out);
  return choice;
}

}  // namespace

frame::ChunkEntry encode_chunk(DType dtype, ByteSpan values, Settings settings, Workspace& work,
                               ByteWriter& out) {
  const std::size_t width = element_size(dtype);
  ByteSpan nonzero = work.zeros().remove(values, width);
  const bool has_zeros = nonzero.size() < values.size();
  if (has_zeros) work.zeros().write_locations(settings.zeros, out);

  frame::ChunkEntry entry{.kind = has_zeros ? frame::ChunkKind::mapped : frame::ChunkKind::coded};
  work.fields().start_chunk(dtype);
  while (!nonzero.empty()) {
    const ByteSpan block = nonzero.first(std::min(nonzero.size(), kBlockValues * width));
    entry.block_choices[entry.blocks++] = encode_block(block, settings, work, out).to_byte();
    nonzero = nonzero.subspan(block.size());
  }
  work.zeros().write_signs(out);
  return entry;
}

}  // namespace gradwire::lossless::hybrid_huffman
