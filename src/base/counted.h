// Fractions by their count of significant bits (docs/spec/format.md 3.5).
// In: g of `rest` bits.
// Out: a count v of 0 to 15 and the bits that it leaves open; and back.
// Assumes: rest <= 52, lo <= rest.
#pragma once

#include <algorithm>
#include <array>
#include <bit>

#include "base/bits.h"

namespace gradwire {

inline constexpr unsigned kCountAlphabet = 16;

/// `rest` fraction bits, counts from `lo`.
struct CountShape {
  unsigned rest;
  unsigned lo;
};

/// Without a branch, as all that is done for each fraction: how long they are is not to be
/// predicted.
inline unsigned significant_bits(std::uint64_t g, unsigned rest) noexcept {
  return rest - static_cast<unsigned>(std::countr_zero(g | std::uint64_t{1} << rest));
}

/// The count that stands for so many significant bits.
inline unsigned count_for(unsigned significant, CountShape shape) noexcept {
  return std::min(std::max(significant, shape.lo) - shape.lo, 15u);
}

inline unsigned count_of(std::uint64_t g, CountShape shape) noexcept {
  return count_for(significant_bits(g, shape.rest), shape);
}

/// Bits that count v leaves open.
inline unsigned open_bits(unsigned v, CountShape shape) noexcept {
  return v == 0 ? shape.lo : v == 15 ? shape.rest : shape.lo + v - 1;
}

/// What each count says of a fraction.
class CountCode {
 public:
  struct Entry {
    std::uint64_t implied = 0;  ///< the last significant bit, where the count tells it
    std::uint8_t bits = 0;      ///< left open
    std::uint8_t shift = 0;     ///< of their lowest one
    bool sound = false;         ///< false if the count asks for more bits than there are
  };

  explicit CountCode(CountShape shape) noexcept : shape_(shape) {
    for (unsigned v = 0; v < kCountAlphabet; ++v) {
      const unsigned bits = open_bits(v, shape);
      const bool implied = v >= 1 && v <= 14;
      if (bits + implied > shape.rest) continue;
      const unsigned shift = shape.rest - bits;
      entries_[v] = {implied ? std::uint64_t{1} << (shift - 1) : 0, static_cast<std::uint8_t>(bits),
                     static_cast<std::uint8_t>(shift), true};
    }
  }
  CountShape shape() const noexcept { return shape_; }
  unsigned count(std::uint64_t g) const noexcept { return count_of(g, shape_); }
  const Entry& operator[](unsigned v) const noexcept { return entries_[v % kCountAlphabet]; }

 private:
  CountShape shape_;
  std::array<Entry, kCountAlphabet> entries_;
};

/// Writes what the count of g leaves open; returns the count.
inline unsigned put_counted(std::uint64_t g, const CountCode& code, BitWriter& out) noexcept {
  const unsigned v = code.count(g);
  out.put(g >> code[v].shift, code[v].bits);
  return v;
}

/// False when v asks for more bits than g has.
template <typename Reader>
bool get_counted(unsigned v, const CountCode& code, Reader& in, std::uint64_t& g) noexcept {
  const CountCode::Entry& entry = code[v];
  g = in.get(entry.bits) << entry.shift | entry.implied;
  return entry.sound;
}

}  // namespace gradwire
