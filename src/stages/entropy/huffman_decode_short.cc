// Decoding of sequences too short to pay for the table of several symbols a lookup: one code at a
// time.

#include <algorithm>
#include <numeric>

#include "base/bits.h"
#include "stages/entropy/huffman.h"

namespace gradwire::entropy {

ShortHuffmanDecoder::ShortHuffmanDecoder(const Values& lengths, bool pairs) : pairs_(pairs) {
  const auto codes = canonical_codes(lengths);
  std::array<std::uint16_t, kMaxCodeLength + 2> next{};
  std::array<std::uint8_t, kMaxSymbols> by_length;
  for (const std::uint16_t length : lengths)
    if (length > 0) ++next[length + 1U];
  std::partial_sum(next.begin(), next.end(), next.begin());
  for (std::size_t s = 0; s < kMaxSymbols; ++s)
    if (lengths[s] > 0) by_length[next[lengths[s]]++] = static_cast<std::uint8_t>(s);
  // The table for one more bit is the one before it twice over, with the codes of that length.
  table_[0] = 0;
  for (unsigned length = 1; length <= kMaxCodeLength; ++length) {
    const std::size_t half = std::size_t{1} << (length - 1);
    std::copy_n(table_.data(), half, table_.data() + half);
    for (std::size_t k = next[length - 1]; k < next[length]; ++k)
      table_[codes[by_length[k]]] =
          static_cast<std::uint16_t>(unsigned{by_length[k]} << 8 | length);
  }
}

/// Codes that stand in whole windows of the stream; returns how many.
std::size_t ShortHuffmanDecoder::decode_windows(BitReader& bits, std::size_t codes,
                                                std::uint8_t* symbols) const {
  constexpr std::size_t kTogether = kWindowBits / kMaxCodeLength;
  std::size_t i = 0;
  for (; i + kTogether <= codes && bits.has_window(); i += kTogether) {
    std::uint64_t window = bits.window();
    unsigned used = 0;  // in the lowest byte
    for (std::size_t k = 0; k < kTogether; ++k) {
      const std::uint16_t entry = table_[window & ((1u << kMaxCodeLength) - 1)];
      const auto symbol = static_cast<std::uint8_t>(entry >> 8);
      if (pairs_) {
        symbols[2 * (i + k)] = symbol & 15;
        symbols[2 * (i + k) + 1] = symbol >> 4;
      } else {
        symbols[i + k] = symbol;
      }
      window >>= entry & 63;  // what a shift takes as it is; lengths are below
      used += entry;
    }
    bits.skip(used & 255);
  }
  return i;
}

bool ShortHuffmanDecoder::decode_stream(ByteSpan stream, std::span<std::uint8_t> symbols) const {
  BitReader bits(stream);
  const auto next = [&] {
    const std::uint16_t entry = table_[bits.peek(kMaxCodeLength)];
    bits.skip(entry & 255);
    return static_cast<std::uint8_t>(entry >> 8);
  };
  const std::size_t done = decode_windows(bits, symbols.size() / (pairs_ ? 2 : 1), symbols.data());
  if (!pairs_) {
    for (std::size_t i = done; i < symbols.size(); ++i) symbols[i] = next();
    return bits.at_exact_end();
  }
  for (std::size_t i = 2 * done; i < symbols.size(); i += 2) {
    const std::uint8_t joint = next();
    symbols[i] = joint & 15;
    if (i + 1 < symbols.size()) {
      symbols[i + 1] = joint >> 4;
    } else if (joint >> 4 != 0) {
      return false;  // the phantom partner of an odd last symbol
    }
  }
  return bits.at_exact_end();
}

bool ShortHuffmanDecoder::decode(const std::uint8_t* src, std::span<const std::uint16_t> sizes,
                                 std::size_t n, unsigned streams_log2, std::uint8_t* symbols,
                                 const MemoryAhead& /*ahead*/) const {
  if (streams_log2 > kMaxStreamsLog2 || sizes.size() != std::size_t{1} << streams_log2)
    return false;
  const std::size_t segment = segment_symbols(n, streams_log2);
  for (std::size_t k = 0; k < sizes.size(); ++k) {
    const std::size_t begin = std::min(n, k * segment);
    const std::size_t end = std::min(n, begin + segment);
    if (begin == end && sizes[k] != 0) return false;
    if (begin < end && !decode_stream({src, sizes[k]}, {symbols + begin, end - begin}))
      return false;
    src += sizes[k];
  }
  return true;
}

bool decode_short_stream(const Values& lengths, ByteSpan stream, std::span<std::uint8_t> symbols) {
  return ShortHuffmanDecoder(lengths, false).decode_stream(stream, symbols);
}

}  // namespace gradwire::entropy
