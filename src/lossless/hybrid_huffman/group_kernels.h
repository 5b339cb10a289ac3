// The three loops of the codec that compilers do not vectorize well. Each has a plain form and one
// for AVX2 and NEON, with the same results. They take whole groups of kGroupValues bytes.
#pragma once

#include "lossless/hybrid_huffman/block.h"

namespace gradwire::lossless::hybrid_huffman {

/// sums[g] is the sum of group g's bytes, after `bias` has been added to each modulo 256.
void sum_groups(const std::uint8_t* bytes, std::size_t groups, std::uint8_t bias,
                std::uint16_t* sums) noexcept;

/// Replaces each byte by `start` plus the sum of all bytes up to it, modulo 256.
void accumulate_groups(std::uint8_t* bytes, std::size_t groups, std::uint8_t start) noexcept;

/// Counts the symbols of every `stride`-th group. They must be below kSymbols.
SymbolCounts count_groups(const std::uint8_t* symbols, std::size_t groups,
                          std::size_t stride) noexcept;

}  // namespace gradwire::lossless::hybrid_huffman
