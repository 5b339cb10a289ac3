#include "lossless/scaled/factor.h"

#include "base/simd/simd.h"

namespace gradwire::lossless {
namespace {

constexpr std::uint32_t kExponentUnit = 1U << 23U;

bool is_either_zero(std::uint32_t word) noexcept { return word << 1U == 0; }

/// Multiplies by factor / 2^32. Every word counts as a normal number, and the exponent wraps around
/// into the sign. Thus each bit pattern is close to a product, and none needs an escape.
std::uint32_t times_factor(std::uint32_t word, std::uint32_t factor) noexcept {
  const std::uint32_t significand = word << 8U | 1U << 31U;
  const auto high = static_cast<std::uint32_t>(std::uint64_t{significand} * factor >> 32U);
  const std::uint32_t halves = high >> 31U != 0 ? (high >> 7U) + 2 * kExponentUnit : high >> 6U;
  return (word & ~(kExponentUnit - 1)) + ((halves + 1) >> 1U) - 2 * kExponentUnit;
}

void divide_words(const std::uint8_t* __restrict values, std::size_t n, std::uint32_t factor,
                  std::uint32_t half_inverse, std::uint32_t* __restrict quotients,
                  std::uint8_t* __restrict corrections) noexcept {
  constexpr std::uint32_t kStep = 1U << kDroppedQuotientBits;
  for (std::size_t i = 0; i < n; ++i) {
    const auto word = load<std::uint32_t>(values + 4 * i);
    std::uint32_t quotient =
        (times_factor(word, half_inverse) + kExponentUnit + kStep / 2) & ~(kStep - 1);
    // The quotient of a NaN or subnormal may be a zero, which the decoder would not multiply.
    quotient |= is_either_zero(quotient) ? 1U : 0U;
    const std::uint32_t error = word - times_factor(quotient, factor);
    const std::uint32_t symbol = error << 1U ^ (0 - (error >> 31U));
    const std::uint32_t nonzero = is_either_zero(word) ? 0 : UINT32_MAX;
    quotients[i] = (quotient & nonzero) | (word & ~nonzero);
    corrections[i] = static_cast<std::uint8_t>(symbol & nonzero);
  }
}

void multiply_words(std::uint32_t* __restrict words, std::size_t n, std::uint32_t factor,
                    const std::uint8_t* __restrict corrections) noexcept {
  for (std::size_t i = 0; i < n; ++i) {
    const std::uint32_t word = words[i];
    const std::uint32_t symbol = corrections[i];
    const std::uint32_t product = is_either_zero(word) ? word : times_factor(word, factor);
    words[i] = product + (symbol >> 1U ^ (0 - (symbol & 1U)));
  }
}

}  // namespace

void remove_factor(ByteSpan values, std::uint32_t factor, std::uint32_t* quotients,
                   std::uint8_t* corrections) noexcept {
  const auto half_inverse = static_cast<std::uint32_t>((std::uint64_t{1} << 63U) / factor);
  simd::dispatch([&] {
    divide_words(values.data(), values.size() / 4, factor, half_inverse, quotients, corrections);
  });
}

void restore_factor(std::span<std::uint32_t> words, std::uint32_t factor,
                    const std::uint8_t* corrections) noexcept {
  simd::dispatch([&] { multiply_words(words.data(), words.size(), factor, corrections); });
}

}  // namespace gradwire::lossless
