#include "lossless/hybrid_huffman/d_huff.h"

#include <algorithm>

#include "base/fail.h"
#include "lossless/hybrid_huffman/huffman_streams.h"
#include "lossless/hybrid_huffman/symbols.h"
#include "stages/entropy/huffman.h"

namespace gradwire::lossless::hybrid_huffman::d_huff {
namespace {

entropy::Table build_code(const SymbolCounts& counts) {
  std::array<std::uint64_t, kSymbols> weights{};
  std::ranges::copy(counts, weights.begin());
  return {.values = entropy::quick_code_lengths(weights)};
}

/// The lengths define a canonical code, and each fits into four bits.
void write_code(const entropy::Table& code, ByteWriter& out) {
  for (std::size_t s = 0; s < kSymbols; s += 2)
    out.u8(static_cast<std::uint8_t>(code.values[s] | unsigned{code.values[s + 1]} << 4U));
}

entropy::Table read_code(ByteReader& in) {
  const std::size_t at = in.offset();
  const ByteSpan bytes = in.bytes("code lengths", kSymbols / 2);
  entropy::Table code;
  for (std::size_t s = 0; s < kSymbols; ++s)
    code.values[s] = unsigned{bytes[s / 2]} >> (s % 2 * 4) & 15U;
  if (std::ranges::max(code.values) > entropy::kMaxCodeLength ||
      !entropy::is_complete_code(code.values)) {
    fail(ErrorKind::corrupt, "code lengths at byte {}: expected a complete code of at most {} bits",
         at, entropy::kMaxCodeLength);
  }
  return code;
}

}  // namespace

void encode(ByteSpan symbols, ByteWriter& out) {
  const entropy::Table code = build_code(count_symbols(symbols, 1));
  write_code(code, out);
  write_streams(*entropy::make_encoder(code, symbols.size()), symbols, out);
}

void decode(ByteReader& in, std::span<std::uint8_t> symbols, const MemoryAhead& ahead) {
  const entropy::Table code = read_code(in);
  read_streams(*entropy::make_decoder(code, symbols.size()), in, symbols, ahead);
}

}  // namespace gradwire::lossless::hybrid_huffman::d_huff
