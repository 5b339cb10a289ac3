// Residuals become the 16 symbols of a Huffman code. Fifteen stand for the residuals near zero. The
// last is an escape, whose residual is stored as a byte.
//
//   residuals   0  -1  +2  -40   0     with the predictor `previous`, whose symbol 0 stands for -7
//   symbols     7   6   9   15   7
//   escapes                -40
//
// So few symbols can be counted in SIMD registers, and coded two at a time.
#pragma once

#include "base/bytes.h"
#include "lossless/hybrid_huffman/block.h"

namespace gradwire::lossless::hybrid_huffman {

void to_symbols(Predictor predictor, ByteSpan residuals, std::uint8_t* symbols);

/// Appends the residual of each symbol that is an escape.
void write_escapes(ByteSpan symbols, const std::uint8_t* residuals, ByteWriter& out);

/// Undoes both functions.
void to_residuals(Predictor predictor, ByteSpan symbols, ByteReader& escapes,
                  std::uint8_t* residuals);

/// Counts the symbols of every `stride`-th group, and those after the last whole group.
SymbolCounts count_symbols(ByteSpan symbols, std::size_t stride);

}  // namespace gradwire::lossless::hybrid_huffman
