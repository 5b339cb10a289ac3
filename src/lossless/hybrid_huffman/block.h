// What the steps of the hybrid Huffman codec share (docs/spec/format.md 15).
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>

namespace gradwire::lossless::hybrid_huffman {

/// A chunk's nonzero values are coded in blocks of this many. Each block has its own predictor and
/// its own Huffman code, which is how the codec adapts to local data.
inline constexpr std::size_t kBlockValues = 16384;

/// The running mean changes once per group of this many exponents, which fill one SIMD register.
inline constexpr std::size_t kGroupValues = 32;

/// Choices that need no exact statistics look at one group in this many. The number is prime, so
/// that the sample does not stay in the same columns of a matrix.
inline constexpr std::size_t kSampleStride = 7;

/// Huffman codes are over 16 symbols: 15 residuals and an escape.
inline constexpr std::size_t kSymbols = 16;
using SymbolCounts = std::array<std::uint32_t, kSymbols>;
using CodeLengths = std::array<std::uint8_t, kSymbols>;

inline constexpr std::size_t kFixedTables = 32;

enum class Predictor : std::uint8_t { constant = 0, previous = 1, mean = 2 };

/// What the encoder has chosen for a block. It is stored in the frame's index.
struct BlockChoice {
  Predictor predictor = Predictor::constant;
  std::optional<std::uint8_t> fixed_table;  ///< Without one, the block has a dynamic code.

  /// Throws `corrupt` or `unsupported` for a byte that no encoder writes.
  static BlockChoice from_byte(std::uint8_t byte, std::uint64_t chunk);
  std::uint8_t to_byte() const noexcept;
};

constexpr std::uint8_t block_count(std::size_t values) noexcept {
  return static_cast<std::uint8_t>((values + kBlockValues - 1) / kBlockValues);
}

constexpr std::size_t group_count(std::size_t values) noexcept {
  return (values + kGroupValues - 1) / kGroupValues;
}

/// Returns the distance between sampled groups. A short block is sampled whole.
constexpr std::size_t sample_stride(std::size_t values) noexcept {
  return values < kBlockValues / 4 ? 1 : kSampleStride;
}

}  // namespace gradwire::lossless::hybrid_huffman
