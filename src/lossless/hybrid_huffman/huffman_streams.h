// A block's symbols under a given Huffman code, as D.Huff and H.Huff both store them. A decoder
// finds a code's end only by decoding it, so the symbols are cut into four streams, which a CPU can
// decode side by side. Their sizes come first.
#pragma once

#include "base/bytes.h"
#include "stages/entropy/sequence.h"

namespace gradwire::lossless::hybrid_huffman {

/// A short block has one stream, since each costs about two and a half bytes.
constexpr unsigned streams_log2(std::size_t symbols) noexcept { return symbols < 1024 ? 0 : 2; }

void write_streams(const entropy::SequenceEncoder& encoder, ByteSpan symbols, ByteWriter& out);

/// Up to entropy::kReadSlack bytes after the end of `in` must be readable. Decoding keeps the CPU
/// busy but not the memory, so `ahead` is prefetched meanwhile.
void read_streams(const entropy::SequenceDecoder& decoder, ByteReader& in,
                  std::span<std::uint8_t> symbols, const MemoryAhead& ahead);

}  // namespace gradwire::lossless::hybrid_huffman
