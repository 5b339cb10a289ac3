// How often the symbols of a tensor's sequences occur: what tables are chosen from.
// In: symbols, chunk by chunk.
// Out: counts, of neighbours too where a table may pair them.
// Assumes: one user at a time; counts of several are added up.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <vector>

namespace gradwire::lossless {

using SymbolCounts = std::array<std::uint64_t, 256>;

struct Histograms {
  explicit Histograms(std::size_t sequences = 0) : single(sequences) {}

  std::vector<SymbolCounts> single;  ///< one a sequence
  SymbolCounts pairs{};              ///< of sequence 0

  /// Nothing is counted any more.
  void clear(std::size_t sequences);
  void add(const Histograms& other) noexcept;
  /// Counts more symbols of a sequence: of `part` blocks the first.
  void add(std::size_t sequence, std::span<const std::uint8_t> symbols,
           std::size_t part = 1) noexcept;
  /// Counts more symbols of sequence 0, all below 16, and their pairs. The partner of an odd last
  /// symbol stands for none.
  void add_pairs(std::span<const std::uint8_t> symbols) noexcept;
  /// Does the same from a sample, if there are many. Exactly the pairs that occur get a count.
  void estimate_pairs(std::span<const std::uint8_t> symbols) noexcept;
  /// Bits by which all counts are shifted right so that each has 32: 0 below 2^32 elements.
  unsigned shift() const noexcept;
  /// Multiplies all counts: what a share of the elements stands for.
  void scale(std::uint64_t factor) noexcept;
  /// Counts the first `alphabet` symbols of a sequence once more, so that each has a code.
  void floor(std::size_t sequence, unsigned alphabet) noexcept;
  /// The same for all pairs of an alphabet of at most 16 symbols.
  void floor_pairs(unsigned alphabet) noexcept;
};

/// Counts as the choice of tables takes them; what occurs keeps a count of at least 1.
std::array<std::uint32_t, 256> narrow(const SymbolCounts& counts, unsigned shift) noexcept;

}  // namespace gradwire::lossless
