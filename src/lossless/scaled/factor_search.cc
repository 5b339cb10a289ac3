#include "lossless/scaled/factor_search.h"

#include <algorithm>
#include <array>
#include <bit>
#include <vector>

#include "base/counted.h"
#include "base/simd/simd.h"
#include "lossless/scaled/factor.h"
#include "stages/entropy/information.h"

namespace gradwire::lossless {
namespace {

using FloatWords = std::span<const std::uint32_t>;

constexpr unsigned kF32FractionBits = 23;
constexpr std::uint32_t kF32Fraction = (1U << kF32FractionBits) - 1;

/// Powers of two change only the exponent, so this limits the odd part of the number of ranks. Sums
/// over far fewer ranks already fill the fraction.
constexpr std::uint32_t kMaxOddDivisor = 1023;

/// Rejects ordinary data cheaply. Dividing a short fraction leaves a periodic tail, of which there
/// are few. Only odd words count, because undivided short fractions also share a tail, of zeros.
bool tails_repeat(FloatWords sample, std::size_t stride) noexcept {
  constexpr std::uint32_t kTails = 2048;
  std::array<std::uint8_t, kTails> seen{};
  std::uint64_t count = 0;
  std::uint64_t pairs = 0;
  for (std::size_t i = 0; i < sample.size(); i += stride) {
    const std::uint32_t odd = sample[i] & 1U;
    std::uint8_t& earlier = seen[sample[i] / 2 % kTails];
    pairs += std::uint64_t{earlier} * odd;
    earlier = static_cast<std::uint8_t>(earlier + odd);
    count += odd;
  }
  // Among random tails the pairs have a Poisson distribution. This allows three standard
  // deviations.
  const std::uint64_t expected = count * count / kTails / 2 + 1;
  return pairs > expected && (pairs - expected) * (pairs - expected) > 9 * expected;
}

/// Returns up to 64 distinct odd significands from all over the sample. A tensor with few distinct
/// values fits some divisor by chance, so repetitions are no evidence.
std::vector<std::uint32_t> odd_significands(FloatWords sample, std::size_t stride) {
  constexpr std::size_t kWanted = 64;
  constexpr std::size_t kPasses = 7;
  std::vector<std::uint32_t> found;
  found.reserve(kWanted);
  for (std::size_t pass = 0; pass < kPasses; ++pass) {
    for (std::size_t i = pass * stride; i < sample.size(); i += kPasses * stride) {
      const std::uint32_t significand = (sample[i] & kF32Fraction) + kF32Fraction + 1;
      if (significand % 2 == 0 || std::ranges::find(found, significand) != found.end()) continue;
      found.push_back(significand);
      if (found.size() == kWanted) return found;
    }
  }
  return found;
}

/// Counts the products that are within 3 ulps of a number that ends in 8 zero bits. About one
/// random significand in 50 is.
std::uint32_t short_products(FloatWords significands, std::uint32_t divisor) noexcept {
  const std::uint32_t mask = (std::bit_ceil(divisor) << 8U) - 1;
  std::uint32_t count = 0;
  for (const std::uint32_t significand : significands)
    count += ((significand + 3) * divisor & mask) <= 6 * divisor ? 1U : 0U;
  return count;
}

/// Returns the odd number that makes the most significands short, or 0 if chance explains them all.
std::uint32_t likeliest_divisor(FloatWords significands) noexcept {
  std::uint32_t best = 0;
  std::size_t needed = 7 + significands.size() / 16;
  for (std::uint32_t d = 3; d <= kMaxOddDivisor && needed <= significands.size(); d += 2) {
    const std::uint32_t count = short_products(significands, d);
    if (count < needed) continue;
    best = d;
    needed = count + count / 8 + 3;  // Multiples of the true divisor do about as well.
  }
  return best;
}

/// Estimates the bits of fractions that are coded with their counts of significant bits.
std::uint64_t counted_fraction_bits(FloatWords words) noexcept {
  std::array<std::uint32_t, kF32FractionBits + 1> counts{};
  for (const std::uint32_t word : words) ++counts[significant_bits(word, kF32FractionBits)];
  std::uint64_t bits = entropy::information_bits<std::uint32_t>(counts);
  for (std::size_t used = 2; used < counts.size(); ++used) bits += counts[used] * (used - 1);
  return bits;
}

/// Estimates the bits of the quotients' fractions and of the corrections.
std::uint64_t factored_fraction_bits(FloatWords words, std::uint32_t factor) {
  std::vector<std::uint32_t> quotients(words.size());
  Bytes corrections(words.size());
  remove_factor(bytes_of(words), factor, quotients.data(), corrections.data());
  std::array<std::uint32_t, kCorrectionAlphabet> counts{};
  for (const std::uint8_t symbol : corrections) ++counts[symbol];
  return counted_fraction_bits(quotients) + entropy::information_bits<std::uint32_t>(counts);
}

/// Returns the factor of 1 / divisor, rounded to so many significant bits.
std::uint32_t reciprocal_factor(std::uint32_t divisor, unsigned bits) noexcept {
  const std::uint64_t numerator = std::uint64_t{std::bit_floor(divisor)} << bits;
  return static_cast<std::uint32_t>((numerator + divisor / 2) / divisor << (32 - bits));
}

}  // namespace

std::uint32_t find_factor(FloatWords sample, std::uint64_t elements, std::uint64_t zeros) {
  constexpr std::uint64_t kMinValues = 64;
  constexpr std::uint64_t kHeaderBits = 512;  // The parameters, two tables and their stream sizes.
  const std::uint64_t values = elements - zeros;
  if (values < kMinValues) return 0;
  // An odd stride does not stay in the same columns of a matrix.
  const std::uint64_t probes = std::clamp<std::uint64_t>(values / 48, 128, 512);
  const std::size_t stride = sample.size() / (elements / values) / probes | 1U;
  if (!tails_repeat(sample, stride)) return 0;
  const std::vector<std::uint32_t> significands = odd_significands(sample, stride);
  const std::uint32_t divisor = simd::dispatch([&] { return likeliest_divisor(significands); });
  if (divisor == 0) return 0;

  std::vector<std::uint32_t> words;
  for (std::size_t i = 0; i < sample.size(); i += stride) {
    if (sample[i] != 0) words.push_back(sample[i]);
  }
  // Saving less than a bit per value is not worth the time, and may be an error of the sample.
  const std::uint64_t margin = words.size() + kHeaderBits * words.size() / values;
  std::uint64_t least = counted_fraction_bits(words);
  std::uint32_t best = 0;
  // The values were either multiplied by an f32 reciprocal or divided, which rounds differently.
  for (const unsigned precision : {24U, 32U}) {
    const std::uint32_t factor = reciprocal_factor(divisor, precision);
    const std::uint64_t bits = factored_fraction_bits(words, factor) + margin;
    if (bits >= least) continue;
    least = bits;
    best = factor;
  }
  return best;
}

}  // namespace gradwire::lossless
