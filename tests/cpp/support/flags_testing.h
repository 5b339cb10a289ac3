// Seeded patterns of flags whose runs begin and end around the boundaries of 64-bit words.
#pragma once

#include <cstdint>
#include <random>
#include <vector>

#include "base/simd/bitmap.h"

namespace gradwire::testing {

using Flags = std::vector<std::uint8_t>;

inline Bitmap bitmap_of(const Flags& flags) {
  Bitmap bits;
  bits.assign(flags.size(), [&](std::span<std::uint64_t> words) {
    for (std::size_t i = 0; i < flags.size(); ++i)
      words[i / Bitmap::kWordBits] |= std::uint64_t{flags[i]} << i % Bitmap::kWordBits;
  });
  return bits;
}

/// Each flag differs from the one before it with the given probability, or with probability 1/2
/// within two flags of a word's boundary.
inline Flags runs_around_words(std::size_t n, double change, std::mt19937_64& random) {
  Flags flags(n);
  bool flag = false;
  for (std::size_t i = 0; i < n; ++i) {
    const bool is_near_boundary = (i + 2) % Bitmap::kWordBits < 4;
    if (std::bernoulli_distribution(is_near_boundary ? 0.5 : change)(random)) flag = !flag;
    flags[i] = flag ? 1 : 0;
  }
  return flags;
}

/// Returns patterns of every length up to 200, and of lengths around larger multiples of 64.
inline std::vector<Flags> flag_patterns(std::uint64_t seed) {
  std::vector<std::size_t> lengths{511, 512, 513, 4095, 4096, 4097};
  for (std::size_t n = 0; n <= 200; ++n) lengths.push_back(n);
  std::mt19937_64 random(seed);
  std::vector<Flags> patterns;
  for (const std::size_t n : lengths) {
    patterns.emplace_back(n, 0);
    patterns.emplace_back(n, 1);
    for (const double change : {0.0, 0.0, 0.01, 0.1, 0.5, 1.0})
      patterns.push_back(runs_around_words(n, change, random));
  }
  return patterns;
}

}  // namespace gradwire::testing
