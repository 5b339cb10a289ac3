// Step 3 of the paper, in its first form. D.Huff, dynamic Huffman coding, counts all symbols of a
// block, builds the best code for them, and stores that code with the block.
//
//   symbol      6    7    8    9
//   count      20   50   20   10
//   length      3    1    2    3     180 bits for 100 symbols, and 8 bytes for the lengths
//
// Both sides must build their lookup tables anew for each block, which is the time that H.Huff
// saves.
#pragma once

#include "base/bytes.h"
#include "base/simd/fetch.h"

namespace gradwire::lossless::hybrid_huffman::d_huff {

void encode(ByteSpan symbols, ByteWriter& out);
void decode(ByteReader& in, std::span<std::uint8_t> symbols, const MemoryAhead& ahead);

}  // namespace gradwire::lossless::hybrid_huffman::d_huff
