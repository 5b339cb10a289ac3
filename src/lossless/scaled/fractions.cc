#include "lossless/scaled/fractions.h"

#include <algorithm>
#include <numeric>

#include "base/simd/simd.h"
#include "stages/entropy/information.h"
#include "stages/predict/scaled/scaled.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

/// At most one word of these may have bits beyond those that are kept.
constexpr std::uint64_t kBeyondShare = 64;

template <typename Word>
std::uint64_t count_with_bit(const std::vector<Word>& words, unsigned bit) {
  return simd::dispatch([&] {
    std::uint32_t count = 0;  // a sample has some thousand elements
    for (const Word word : words) count += static_cast<std::uint32_t>(word >> bit & 1);
    return count;
  });
}

}  // namespace

template <typename Word>
const typename Fractions<Word>::Uses& Fractions<Word>::uses() {
  if (uses_) return *uses_;
  constexpr std::size_t kNone = 64;  // no fraction has as many bits
  const unsigned fraction = float_format(dtype_).fraction_bits;
  const Word mask = split::low_mask<Word>(fraction);
  Uses& uses = uses_.emplace();
  const std::span<const Word> words = sample_.words;
  for (std::size_t at = 0; at < words.size(); at += Bitmap::kWordBits) {
    if (sample_.nonzero.words()[at / Bitmap::kWordBits] == 0) continue;
    for (const Word word : words.subspan(at, std::min(Bitmap::kWordBits, words.size() - at)))
      ++uses[word == 0 ? kNone : significant_bits(word & mask, fraction)];
  }
  uses[kNone] = 0;
  return uses;
}

template <typename Word>
unsigned Fractions<Word>::cheapest_kept(const ScaledParameters& parameters) {
  const FloatFormat format = float_format(dtype_);
  const unsigned most = parameters.kept;
  const std::uint64_t words = sample_.words.size();
  if (most == 0 ||
      count_with_bit(sample_.words, format.fraction_bits - most) > words / kBeyondShare)
    return most;
  const std::uint64_t count = std::accumulate(uses().begin(), uses().end(), std::uint64_t{0});
  std::uint64_t beyond = 0, least = UINT64_MAX;
  unsigned best = most;
  ScaledParameters p = parameters;
  for (p.kept = most;; --p.kept) {
    const std::uint64_t bits = count * p.kept + beyond * (8 * predict::escape_bytes(format, p) + 8);
    if (bits < least) {
      least = bits;
      best = p.kept;
    }
    if (p.kept == 0) break;
    beyond += uses()[p.kept];
    if (beyond * kBeyondShare > count) break;
  }
  return best;
}

template <typename Word>
CountShape Fractions<Word>::cheapest_shape(unsigned rest) {
  CountShape best{rest, 0};
  std::uint64_t least = UINT64_MAX;
  for (unsigned lo = 0; lo == 0 || lo + 14 <= rest; ++lo) {
    const CountShape shape{rest, lo};
    std::uint64_t bits = 0;
    for (unsigned u = 0; u <= rest; ++u) bits += uses()[u] * open_bits(count_for(u, shape), shape);
    if (bits >= least) continue;
    least = bits;
    best = shape;
  }
  return best;
}

template <typename Word>
bool Fractions<Word>::counts_may_pay(unsigned rest) {
  constexpr std::uint64_t kLeastShare = 512;
  constexpr std::uint64_t kTableBits = 64;  ///< of the counts, at the least
  const std::span<const std::uint64_t> counts = std::span(uses()).first(rest + 1);
  std::uint64_t bits = entropy::information_bits(counts), plain = 0;
  for (unsigned u = 0; u <= rest; ++u) {
    bits += counts[u] * (std::max(u, 1u) - 1);  // the last is set
    plain += counts[u] * rest;
  }
  return bits + bits / kLeastShare + kTableBits < plain;
}

template class Fractions<std::uint16_t>;
template class Fractions<std::uint32_t>;
template class Fractions<std::uint64_t>;

}  // namespace gradwire::lossless
