// Inner loops of the scaled predictor's decoding where exponents fill a byte: bf16 and f32 with all
// fraction bits in the record, or f32 with those that bf16 has; without taps and steps finer than
// an octave.
// In: symbols and a plane for each byte of the records, lowest first; the block's predictions and
// guesses.
// Out: words.
// Assumes: as scaled.h; at most kRowBlock words. Nothing is wider than a byte, so that a vector has
// many elements.
#pragma once

#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>

#include "stages/predict/scaled/scaled_rows.h"

namespace gradwire::predict {

template <typename Word, bool kSigned>
class OctetLoops {
  using Octet = std::uint8_t;

 public:
  static constexpr std::size_t kPlanes = sizeof(Word) - 1;

  /// Words of escapes are to be mended.
  static void restore(const Octet* __restrict symbols, std::size_t n,
                      const Octet* __restrict predictions, const Octet* __restrict guesses,
                      Octet zero, const std::array<const Octet*, kPlanes>& planes,
                      Word* words) noexcept {
    const Octet* __restrict const lowest = planes[0];
    const Octet* __restrict const middle = planes[kPlanes / 2];
    const Octet* __restrict const highest = planes[kPlanes - 1];
    auto* __restrict const bytes = reinterpret_cast<Octet*>(words);
    for (std::size_t j = 0; j < n; ++j) {
      Octet* const word = bytes + sizeof(Word) * j;
      const Octet symbol = symbols[j];
      const Octet live = symbol == zero ? 0 : 255;
      const Octet x = cut((kSigned ? symbol >> 1 : symbol) + predictions[j]);
      if constexpr (kPlanes > 1) {
        word[0] = lowest[j] & live;
        word[1] = middle[j] & live;
      }
      if constexpr (kTurned) {
        word[kPlanes - 1] = highest[j] & live;
        word[kPlanes] = x & live;
      } else {
        const int sign = kSigned ? symbol ^ guesses[j] : lowest[j];
        word[kPlanes - 1] = cut(x << 7 | (kSigned ? highest[j] : lowest[j] >> 1)) & live;
        word[kPlanes] = cut(sign << 7 | x >> 1) & live;
      }
    }
    if constexpr (kTurned) {
      for (std::size_t j = 0; j < n; ++j)
        words[j] = static_cast<Word>(words[j] >> 1 | words[j] << (8 * sizeof(Word) - 1));
    }
  }

 private:
  /// Bytes that records with a sign share with several planes are put right by turning whole words.
  static constexpr bool kTurned = !kSigned && kPlanes > 1;

  static Octet cut(int value) noexcept { return static_cast<Octet>(value); }
};

/// For f32 with the fraction bits of bf16: words of that with 16 bits behind them, which are zero
/// but in escapes.
template <bool kSigned>
class UpperHalfLoops {
  using Octet = std::uint8_t;
  using Half = std::uint16_t;
  using Loops = OctetLoops<Half, kSigned>;
  using Halves = std::array<Half, kRowBlock>;

 public:
  static constexpr std::size_t kPlanes = Loops::kPlanes;

  static void restore(const Octet* symbols, std::size_t n, const Octet* predictions,
                      const Octet* guesses, Octet zero,
                      const std::array<const Octet*, kPlanes>& planes,
                      std::uint32_t* __restrict words) noexcept {
    Halves halves;
    Loops::restore(symbols, n, predictions, guesses, zero, planes, halves.data());
    for (std::size_t j = 0; j < n; ++j) words[j] = std::uint32_t{halves[j]} << 16;
  }
};

/// For f32 with all fraction bits in records that are words, those of zeros being 0.
template <bool kSigned>
class WideRecordLoops {
  using Octet = std::uint8_t;

 public:
  static void restore(const Octet* __restrict symbols, std::size_t n,
                      const Octet* __restrict predictions, const Octet* __restrict guesses,
                      Octet zero, const std::uint32_t* __restrict records,
                      std::uint32_t* __restrict words) noexcept {
    if constexpr (kSigned) {
      static constexpr std::array<Octet, kRowBlock> kNone{};
      std::array<std::uint16_t, kRowBlock> upper;
      OctetLoops<std::uint16_t, true>::restore(symbols, n, predictions, guesses, zero,
                                               {kNone.data()}, upper.data());
      for (std::size_t j = 0; j < n; ++j) words[j] = std::uint32_t{upper[j]} << 16 | records[j];
    } else {
      std::array<Octet, kRowBlock> exponents;
      for (std::size_t j = 0; j < n; ++j) {
        const auto exponent = static_cast<Octet>(symbols[j] + predictions[j]);
        exponents[j] = symbols[j] == zero ? Octet{0} : exponent;
      }
      for (std::size_t j = 0; j < n; ++j)
        words[j] = std::rotr(std::uint32_t{exponents[j]} << 24 | records[j], 1);
    }
  }
};

}  // namespace gradwire::predict
