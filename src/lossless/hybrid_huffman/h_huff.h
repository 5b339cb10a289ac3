// Step 3 of the paper, in its second form. H.Huff, hybrid Huffman coding, adapts to each block as a
// dynamic code does, but never builds one. The block's probability vector selects one of several
// fixed tables, which K-means has built beforehand (k_means.h).
//
//   symbol          6     7     8     9
//   probability   0.2   0.5   0.2   0.1
//   table 0         2     2     2     2     2.0 bits per symbol
//   table 1         3     1     2     3     1.8 bits per symbol, so the block takes table 1
//
// Every table has a code for every symbol. The probabilities can therefore come from a sample: if
// it misleads, the block gets longer but loses nothing.
#pragma once

#include "base/bytes.h"
#include "base/simd/fetch.h"
#include "lossless/hybrid_huffman/block.h"

namespace gradwire::lossless::hybrid_huffman::h_huff {

using Tables = std::array<CodeLengths, kFixedTables>;

/// The tables are part of the format, and never change.
inline constexpr Tables kTables{{
#include "lossless/hybrid_huffman/fixed_tables.inc"
}};  // NOLINT(readability-trailing-comma)

/// Returns the table that it has used.
std::uint8_t encode(ByteSpan symbols, ByteWriter& out);
void decode(std::uint8_t table, ByteReader& in, std::span<std::uint8_t> symbols,
            const MemoryAhead& ahead);

}  // namespace gradwire::lossless::hybrid_huffman::h_huff
