#include "lossless/chunk/pair_sample.h"

#include <algorithm>
#include <bit>

#include "base/simd/count_in_turn.h"
#include "base/simd/simd.h"
#include "base/simd/vector.h"

namespace gradwire::lossless {
namespace {

constexpr std::size_t kPairBlock = 64;  ///< So many symbols are sampled or searched together.
constexpr std::uint32_t kBlocksPerStride = kPairSampleStride / kPairBlock;

std::uint8_t pair_at(ByteSpan symbols, std::size_t at) noexcept {
  return static_cast<std::uint8_t>(unsigned{symbols[at]} | unsigned{symbols[at + 1]} << 4U);
}

/// The blocks follow the multiples of the golden ratio, so that they reach all columns.
PairCounts count_sampled_pairs(ByteSpan symbols) noexcept {
  constexpr std::uint32_t kGoldenRatio = 0x9E3779B9;  // This is its fraction, times 2^32.
  std::array<PairCounts, 2> tables{};
  std::uint32_t turn = 0;
  for (std::size_t first = 0; first < symbols.size(); first += kPairSampleStride) {
    const std::size_t at = first + (std::uint64_t{turn} * kBlocksPerStride >> 32U) * kPairBlock;
    std::array<std::uint8_t, kPairBlock / 2> pairs{};
    for (std::size_t k = 0; k < pairs.size(); ++k) pairs[k] = pair_at(symbols, at + 2 * k);
    count_in_turn(pairs.size(), [&](std::size_t k) { return pairs[k]; }, tables);
    turn += kGoldenRatio;
  }
  PairCounts counts{};
  std::ranges::transform(
      tables[0], tables[1], counts.begin(),
      [](std::uint32_t a, std::uint32_t b) { return (a + b) * kBlocksPerStride; });
  return counts;
}

#ifdef GRADWIRE_VECTOR
/// Holds a set of pairs in tables of 16 bytes, so that it tests 32 pairs at once.
class PairSet {
 public:
  void insert(std::size_t pair) noexcept {
    partners_[pair >> 7U][pair & 15U] |= static_cast<std::uint8_t>(1U << (pair >> 4U & 7U));
  }

  /// Returns a bit for each pair of a block, which is set for those in the set.
  GRADWIRE_VECTOR std::uint32_t find(const std::uint8_t* block) const noexcept {
    static constexpr std::array<Table, 2> kBits{
        Table{1, 2, 4, 8, 16, 32, 64, 128},
        Table{0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 64, 128},
    };
    const auto [first, second] = vec::load_planes(block);
    const vec::Vec found = (look_up(partners_[0], first) & look_up(kBits[0], second)) |
                           (look_up(partners_[1], first) & look_up(kBits[1], second));
    return ~vec::to_bits(vec::equal(found, vec::splat(0)));
  }

 private:
  using Table = std::array<std::uint8_t, 16>;

  GRADWIRE_VECTOR static vec::Vec look_up(const Table& table, vec::Vec index) noexcept {
    return vec::lookup(vec::load_halves(table.data(), table.data()), index);
  }

  /// For each first symbol, these have a bit for the second ones from 0 to 7, and from 8 to 15.
  std::array<Table, 2> partners_{};
};

GRADWIRE_VECTOR PairCounts add_missed_by_vectors(ByteSpan symbols, PairCounts counts) noexcept {
  PairSet missed;
  for (std::size_t pair = 0; pair < counts.size(); ++pair)
    if (counts[pair] == 0) missed.insert(pair);
  for (std::size_t at = 0; at < symbols.size(); at += kPairBlock) {
    for (std::uint32_t found = missed.find(&symbols[at]); found != 0; found &= found - 1)
      ++counts[pair_at(symbols, at + 2 * static_cast<std::size_t>(std::countr_zero(found)))];
  }
  return counts;
}
#endif

}  // namespace

PairCounts sample_pairs(ByteSpan symbols) noexcept {
  const PairCounts sampled = simd::dispatch([&] { return count_sampled_pairs(symbols); });
#ifdef GRADWIRE_VECTOR
  if (simd::target() != simd::Target::scalar) return add_missed_by_vectors(symbols, sampled);
#endif
  PairCounts counts = sampled;
  for (std::size_t at = 0; at < symbols.size(); at += 2) {
    const std::uint8_t pair = pair_at(symbols, at);
    if (sampled[pair] == 0) ++counts[pair];
  }
  return counts;
}

}  // namespace gradwire::lossless
