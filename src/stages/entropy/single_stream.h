// A sequence with a Huffman code and a stream of its own (docs/spec/format.md 7).
// In: symbols under 256.
// Out: code lengths as nibbles, the stream's size and the stream.
// Assumes: the reader knows how many symbols there are; nothing else of the bytes.
#pragma once

#include <array>
#include <cstdint>
#include <span>

#include "base/bytes.h"
#include "base/simd/count_in_turn.h"
#include "stages/entropy/huffman.h"

namespace gradwire::entropy {

/// How often each symbol occurs.
class Histogram {
 public:
  template <typename SymbolAt>
  Histogram(std::size_t n, const SymbolAt symbol_at) {
    std::array<std::array<std::uint32_t, kMaxSymbols>, 2> tables{};
    count_in_turn(n, symbol_at, tables);
    for (std::size_t s = 0; s < kMaxSymbols; ++s)
      counts_[s] = std::uint64_t{tables[0][s]} + tables[1][s];
  }
  std::span<const std::uint64_t, kMaxSymbols> counts() const { return counts_; }

 private:
  std::array<std::uint64_t, kMaxSymbols> counts_;
};

/// The code of a sequence, and what it takes.
struct StreamCode {
  explicit StreamCode(const Histogram& histogram);

  Values lengths;
  std::size_t bytes = 0;  ///< of code and stream
};

void write_stream(const Values& lengths, std::span<const std::uint8_t> symbols, ByteWriter& out);
/// Fills `symbols`, each of which must be under `code_symbols`, else `corrupt`.
void read_stream(ByteReader& in, unsigned code_symbols, std::span<std::uint8_t> symbols,
                 const char* field);

}  // namespace gradwire::entropy
