#include "lossless/sums/divisor.h"

#include <array>

#include "base/simd/simd.h"
#include "lossless/sums/lower_halves.h"

namespace gradwire::lossless::sums {
namespace {

constexpr std::size_t kSampledRuns = 32, kRunValues = 8, kSampled = kSampledRuns * kRunValues;
using SampledWords = std::array<std::uint32_t, kSampled>;

unsigned count_with_bits(const SampledWords& words, std::uint32_t mask) noexcept {
  unsigned count = 0;
  for (const std::uint32_t word : words) count += (word & mask) != 0 ? 1 : 0;
  return count;
}

/// Level 0 spends next to nothing on zeros and on the lower halves of a few distinct values.
bool suits_level0(const SampledWords& words) noexcept {
  unsigned repeats = 0;
  for (std::size_t i = 0; i + kRunValues < kSampled; ++i)
    repeats += (words[i] ^ words[i + kRunValues]) << 1U == 0 ? 1 : 0;
  return repeats > kSampled / 16 || count_with_bits(words, 0x7F800000) < kSampled * 7 / 8;
}

/// Counts the odd values whose product is within 2 ulps of a number that ends in six zero bits.
/// At most one in 16 is by chance. Even values are no evidence, since they may be short already.
unsigned count_short_products(const SampledWords& words, unsigned divisor) noexcept {
  const std::uint32_t mask = (64U << noise_bits(divisor)) - 1;
  unsigned count = 0;
  for (const std::uint32_t word : words)
    count += word & (((word + 2) * divisor & mask) <= 4 * divisor ? 1U : 0U);
  return count;
}

std::optional<unsigned> divisor_of(const SampledWords& words) noexcept {
  // Sums of very few terms would shrink too little for the time, and widened f16 would grow.
  if (count_with_bits(words, 0x0FFF) < kSampled / 8 || suits_level0(words)) return std::nullopt;
  const unsigned odd = count_with_bits(words, 1);
  if (odd < kSampled / 8) {
    // Level 0 does as well if most sums reach into their last byte, which then has all the zeros.
    return count_with_bits(words, 0xFF) < kSampled * 7 / 16 ? std::optional(1U) : std::nullopt;
  }
  std::optional<unsigned> best;
  unsigned needed = 8 + odd / 4;
  for (unsigned divisor = 3; divisor <= kMaxDivisor && needed <= odd; divisor += 2) {
    const unsigned count = count_short_products(words, divisor);
    if (count < needed) continue;
    best = divisor;
    needed = count + count / 2;  // A multiple of the true divisor does about as well.
  }
  return best;
}

}  // namespace

std::optional<unsigned> find_divisor(ByteSpan values) noexcept {
  const std::size_t count = values.size() / 4;
  if (count < 2 * kSampled) return std::nullopt;
  // An odd stride does not stay in the same columns of a matrix.
  const std::size_t stride = (count / kSampledRuns - kRunValues) | 1U;
  SampledWords words{};
  for (std::size_t run = 0; run < kSampledRuns; ++run)
    std::memcpy(&words[run * kRunValues], &values[4 * run * stride], 4 * kRunValues);
  return simd::dispatch([&] { return divisor_of(words); });
}

}  // namespace gradwire::lossless::sums
