// Decodes a quantiser's symbols directly. The library decodes bodies instead (lossy/codec).
#pragma once

#include <algorithm>
#include <bit>
#include <cmath>

#include "base/buckets.h"
#include "base/fail.h"
#include "base/simd/simd.h"
#include "lossy/quantise/levels.h"
#include "lossy/quantise/narrow.h"
#include "lossy/quantise/quantise.h"

namespace gradwire::lossy {

/// What may be combined with a quantiser.
struct QuantiserTraits {
  bool additive;      ///< symbols of equal scales can be summed
  bool needs_shared;  ///< they have equal scales only if ranks agree on them beforehand
  bool random;        ///< uses the seed
  bool unbiased;      ///< the mean over seeds is the input, to 2^-23 of the value and of a step
  bool contractive;   ///< the (mean) squared error is at most (1 - d) |x|^2 for a d > 0, whatever
                      ///< the finite input, values outside the type's normal range excepted
  unsigned symbol_bytes;
};

constexpr QuantiserTraits traits_of(const QuantiseOptions& options) noexcept {
  using enum QuantiserKind;
  const bool random = options.rounding == Rounding::random;
  const std::uint64_t s = options.levels;
  // Random rounding errs by b / (4 s^2) at most in a bucket of b; a value at the maximum not at
  // all. To the nearest no value errs by more than itself, and the maximum again not at all.
  const bool fine = options.bucket_values != 0 && options.bucket_values < 4 * s * s;
  switch (options.kind) {
    case uniform:
      return {true,
              true,
              random,
              random,
              random ? fine : options.norm == Norm::max,
              s <= 127 ? 1u : 2u};
    case ternary:
      return {true, true, true, options.clip_deviations == 0, false, 1};
    case sign:
      return {true, true, false, false, options.norm == Norm::l1, 1};
    case natural:
      return {false, false, true, true, true, 2};
    case bf16:
    case f16:
      return {false, false, false, false, true, 2};
    case e4m3:
    case e5m2:
      return {false, false, false, false, true, 1};
  }
  return {};
}

/// Symbols are below this number.
constexpr std::uint32_t alphabet(const QuantiseOptions& options) noexcept {
  using enum QuantiserKind;
  switch (options.kind) {
    case uniform:
      return 2 * options.levels + 1;
    case ternary:
      return 3;
    case sign:
      return 2;
    case natural:
      return 512;
    case bf16:
    case f16:
      return 65536;
    default:
      return 256;
  }
}

namespace quantise_decoder {

using enum QuantiserKind;
using Octets = std::vector<std::uint8_t>;
using Words = std::vector<std::uint16_t>;

template <typename Symbol>
std::uint32_t largest_symbol(const Symbol* symbols, std::size_t n) noexcept {
  Symbol most = 0;
  for (std::size_t i = 0; i < n; ++i) most = std::max(most, symbols[i]);
  return most;
}

/// Whether a power of two has the exponent field of infinities.
inline bool has_infinite_power(const std::uint16_t* symbols, std::size_t n) noexcept {
  unsigned found = 0;
  for (std::size_t i = 0; i < n; ++i) found |= (symbols[i] & 0xff) == 0xff ? 1u : 0u;
  return found != 0;
}

inline void check_scales(const Quantised& quantised, const QuantiseOptions& options) {
  const std::size_t expected = scale_count(options, quantised.size());
  if (quantised.scales.size() != expected)
    fail(ErrorKind::corrupt, "dequantise: {} scales for {} values, {} expected",
         quantised.scales.size(), quantised.size(), expected);
  for (std::size_t i = 0; i < expected; ++i)
    if (const float scale = quantised.scales[i]; !(scale >= 0 && std::isfinite(scale)))
      fail(ErrorKind::corrupt, "dequantise: scale {} is {}; it must be finite and not negative", i,
           scale);
}

inline void check_symbols(const Quantised& quantised, const QuantiseOptions& options) {
  const std::uint32_t below = alphabet(options);
  const std::uint32_t largest = std::visit(
      [](const auto& symbols) {
        return simd::dispatch([&] { return largest_symbol(symbols.data(), symbols.size()); });
      },
      quantised.symbols);
  if (largest >= below)
    fail(ErrorKind::corrupt, "dequantise: symbol {} found, the largest allowed is {}", largest,
         below - 1);
  if (options.kind != natural) return;
  const auto& words = std::get<Words>(quantised.symbols);
  if (simd::dispatch([&] { return has_infinite_power(words.data(), words.size()); }))
    fail(ErrorKind::corrupt, "dequantise: a power of two has the exponent field 255");
}

inline void check_quantised(const Quantised& quantised, const QuantiseOptions& options) {
  check_options(options);
  const QuantiserTraits traits = traits_of(options);
  const unsigned bytes = std::holds_alternative<Octets>(quantised.symbols) ? 1 : 2;
  if (!traits.additive && bytes != traits.symbol_bytes)
    fail(ErrorKind::corrupt, "dequantise: symbols of {} bytes, {} expected", bytes,
         traits.symbol_bytes);
  check_scales(quantised, options);
  check_symbols(quantised, options);
}

inline LevelMap level_map(const QuantiseOptions& options) noexcept {
  if (options.kind == sign) return {2, 1, 1};
  const auto levels = options.kind == uniform ? static_cast<std::int32_t>(options.levels) : 1;
  return {1, levels, levels};
}

inline void restore_levels(const Quantised& quantised, const QuantiseOptions& options, float* out) {
  const LevelMap map = level_map(options);
  std::visit(
      [&](const auto& symbols) {
        for_each_bucket(symbols.size(), options.bucket_values,
                        [&](std::size_t bucket, std::size_t at, std::size_t n) {
                          from_levels(symbols.data() + at, n, map, quantised.scales[bucket],
                                      out + at);
                        });
      },
      quantised.symbols);
}

inline void restore_octets(const Quantised& quantised, const QuantiseOptions& options, float* out) {
  const auto decode = options.kind == e4m3 ? from_e4m3 : from_e5m2;
  const auto& symbols = std::get<Octets>(quantised.symbols);
  for_each_bucket(symbols.size(), options.bucket_values,
                  [&](std::size_t bucket, std::size_t at, std::size_t n) {
                    decode(symbols.data() + at, n, quantised.scales[bucket], out + at);
                  });
}

inline void restore_words(const Quantised& quantised, QuantiserKind kind, float* out) {
  const auto& symbols = std::get<Words>(quantised.symbols);
  if (kind == bf16) return from_bf16(symbols.data(), symbols.size(), out);
  if (kind == f16) return from_f16(symbols.data(), symbols.size(), out);
  for (const std::uint32_t symbol : symbols)
    *out++ = std::bit_cast<float>((symbol >> 8 & 1) << 31 | (symbol & 0xff) << 23);
}

/// The values. `out` has one place a symbol. Throws
/// corrupt if sizes, scales or symbols are not what the options allow.
inline void dequantise(const Quantised& quantised, const QuantiseOptions& options,
                       std::span<float> out) {
  check_quantised(quantised, options);
  if (out.size() != quantised.size())
    fail(ErrorKind::corrupt, "dequantise: {} symbols for {} values", quantised.size(), out.size());
  if (traits_of(options).additive) return restore_levels(quantised, options, out.data());
  if (traits_of(options).symbol_bytes == 1) return restore_octets(quantised, options, out.data());
  restore_words(quantised, options.kind, out.data());
}

}  // namespace quantise_decoder

using quantise_decoder::dequantise;

}  // namespace gradwire::lossy
