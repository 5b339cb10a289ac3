#include "lossless/hybrid_huffman/h_huff.h"

#include <algorithm>
#include <mutex>
#include <numeric>

#include "base/never_destroyed.h"
#include "base/simd/simd.h"
#include "lossless/hybrid_huffman/huffman_streams.h"
#include "lossless/hybrid_huffman/symbols.h"
#include "stages/entropy/huffman.h"

namespace gradwire::lossless::hybrid_huffman::h_huff {
namespace {

/// The counts are the probability vector times the sample's size. Their inner product with a
/// table's code lengths is the number of bits that this table takes for the sample.
std::uint8_t nearest_table(const SymbolCounts& counts) noexcept {
  std::array<std::uint32_t, kFixedTables> bits{};
  for (std::size_t t = 0; t < kFixedTables; ++t)
    bits[t] = std::inner_product(counts.begin(), counts.end(), kTables[t].begin(), 0U);
  return static_cast<std::uint8_t>(std::ranges::min_element(bits) - bits.begin());
}

/// Holds the lookup tables of one fixed code. They are filled on first use, and then kept.
struct Coders {
  std::once_flag once;
  std::shared_ptr<const entropy::SequenceEncoder> encoder;
  std::shared_ptr<const entropy::SequenceDecoder> decoder;
};

const Coders& coders_of(std::uint8_t table) {
  static NeverDestroyed<std::array<Coders, kFixedTables>> all;
  Coders& coders = (*all)[table];
  std::call_once(coders.once, [&] {
    entropy::Table code;
    std::ranges::copy(kTables[table], code.values.begin());
    coders.encoder = entropy::make_encoder(code);
    coders.decoder = entropy::make_decoder(code);
  });
  return coders;
}

}  // namespace

std::uint8_t encode(ByteSpan symbols, ByteWriter& out) {
  const SymbolCounts counts = count_symbols(symbols, sample_stride(symbols.size()));
  const std::uint8_t table = simd::dispatch([&] { return nearest_table(counts); });
  write_streams(*coders_of(table).encoder, symbols, out);
  return table;
}

void decode(std::uint8_t table, ByteReader& in, std::span<std::uint8_t> symbols,
            const MemoryAhead& ahead) {
  read_streams(*coders_of(table).decoder, in, symbols, ahead);
}

}  // namespace gradwire::lossless::hybrid_huffman::h_huff
