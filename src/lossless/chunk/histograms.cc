#include "lossless/chunk/histograms.h"

#include <algorithm>
#include <bit>

#include "base/simd/count_in_turn.h"
#include "base/simd/simd.h"
#include "lossless/chunk/pair_sample.h"

namespace gradwire::lossless {
namespace {

/// For fewer symbols, clearing and joining several tables takes longer than counting.
constexpr std::size_t kManySymbols = 2048;

constexpr std::size_t kNeighbours = 512;  ///< neighbours that are counted, or not, together

/// A code from the sample of so many symbols is under 0.01 bits per symbol longer than the best.
constexpr std::size_t kMinSampledSymbols = 32768;

using Table = std::array<std::uint32_t, 256>;

void tally_bytes(const std::uint8_t* bytes, std::size_t n, std::array<Table, 4>& tables) {
  count_in_turn(n, [=](std::size_t i) { return bytes[i]; }, tables);
}

/// Counts the pairs s0 | s1 << 4 of whole blocks.
void count_pairs(std::span<const std::uint8_t> blocks, std::array<Table, 4>& tables) {
  simd::dispatch([&] {
    for (std::size_t i = 0; i < blocks.size(); i += kNeighbours) {
      std::array<std::uint8_t, kNeighbours / 2> joined;
      for (std::size_t k = 0; k < joined.size(); ++k)
        joined[k] = static_cast<std::uint8_t>(blocks[i + 2 * k] | blocks[i + 2 * k + 1] << 4);
      tally_bytes(joined.data(), joined.size(), tables);
    }
  });
}

std::uint64_t total(const std::array<Table, 4>& tables, std::size_t s) {
  return std::uint64_t{tables[0][s]} + tables[1][s] + tables[2][s] + tables[3][s];
}

}  // namespace

void Histograms::clear(std::size_t sequences) {
  single.assign(sequences, {});
  pairs.fill(0);
}

void Histograms::add(const Histograms& other) noexcept {
  for (std::size_t s = 0; s < single.size(); ++s) {
    for (std::size_t i = 0; i < 256; ++i) single[s][i] += other.single[s][i];
  }
  for (std::size_t i = 0; i < 256; ++i) pairs[i] += other.pairs[i];
}

void Histograms::add(std::size_t sequence, std::span<const std::uint8_t> symbols,
                     std::size_t part) noexcept {
  SymbolCounts& counts = single[sequence];
  std::size_t i = 0;
  if (symbols.size() >= kManySymbols) {
    std::array<Table, 4> tables{};
    for (; i + kNeighbours <= symbols.size(); i += part * kNeighbours)
      tally_bytes(&symbols[i], kNeighbours, tables);
    for (std::size_t s = 0; s < 256; ++s) counts[s] += total(tables, s);
  }
  for (; i < symbols.size(); ++i) ++counts[symbols[i]];
}

void Histograms::add_pairs(std::span<const std::uint8_t> symbols) noexcept {
  SymbolCounts& counts = single[0];
  std::size_t i = 0;
  if (symbols.size() >= kManySymbols) {
    i = symbols.size() / kNeighbours * kNeighbours;
    std::array<Table, 4> tables{};
    count_pairs(symbols.first(i), tables);
    for (std::size_t pair = 0; pair < 256; ++pair) {
      const std::uint64_t count = total(tables, pair);
      pairs[pair] += count;
      counts[pair & 15] += count;
      counts[pair >> 4] += count;
    }
  }
  for (; i + 2 <= symbols.size(); i += 2) {
    const std::uint8_t first = symbols[i], second = symbols[i + 1];
    ++pairs[static_cast<std::uint8_t>(first | second << 4)];
    ++counts[first];
    ++counts[second];
  }
  if (i == symbols.size()) return;
  ++pairs[symbols[i]];
  ++counts[symbols[i]];
}

void Histograms::estimate_pairs(std::span<const std::uint8_t> symbols) noexcept {
  if (symbols.size() < kMinSampledSymbols) return add_pairs(symbols);
  const std::size_t whole = symbols.size() / kPairSampleStride * kPairSampleStride;
  const PairCounts counts = sample_pairs(symbols.first(whole));
  for (std::size_t pair = 0; pair < counts.size(); ++pair) {
    pairs[pair] += counts[pair];
    single[0][pair & 15] += counts[pair];
    single[0][pair >> 4] += counts[pair];
  }
  add_pairs(symbols.subspan(whole));
}

unsigned Histograms::shift() const noexcept {
  const std::uint64_t all = simd::dispatch([&] {
    std::uint64_t bits = 0;
    for (const SymbolCounts& counts : single) {
      for (const std::uint64_t count : counts) bits |= count;
    }
    for (const std::uint64_t count : pairs) bits |= count;
    return bits;
  });
  return std::max(static_cast<unsigned>(std::bit_width(all)), 32u) - 32;
}

void Histograms::scale(std::uint64_t factor) noexcept {
  for (SymbolCounts& counts : single) {
    for (std::uint64_t& count : counts) count *= factor;
  }
  for (std::uint64_t& count : pairs) count *= factor;
}

void Histograms::floor(std::size_t sequence, unsigned alphabet) noexcept {
  for (unsigned s = 0; s < alphabet; ++s) ++single[sequence][s];
}

void Histograms::floor_pairs(unsigned alphabet) noexcept {
  for (unsigned second = 0; second < alphabet; ++second) {
    for (unsigned first = 0; first < alphabet; ++first) ++pairs[first | second << 4];
  }
}

std::array<std::uint32_t, 256> narrow(const SymbolCounts& counts, unsigned shift) noexcept {
  std::array<std::uint32_t, 256> narrowed;
  if (shift == 0) {
    std::transform(counts.begin(), counts.end(), narrowed.begin(),
                   [](std::uint64_t count) { return static_cast<std::uint32_t>(count); });
    return narrowed;
  }
  std::transform(counts.begin(), counts.end(), narrowed.begin(), [&](std::uint64_t count) {
    return count == 0 ? 0 : std::max(static_cast<std::uint32_t>(count >> shift), 1u);
  });
  return narrowed;
}

}  // namespace gradwire::lossless
