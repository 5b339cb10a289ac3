// Raw records: the bits of an element that no model predicts (docs/spec/format.md 3.5).
// In: records as words of the tensor's width, one a coded element.
// Out: byte planes + a bitstream, or, when counted, second symbols + a bitstream; and back.
// Assumes: dst has record_room bytes. Readers check nothing: the caller compares sizes first
// (planes), or the bits consumed afterwards (counted).
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "base/counted.h"

namespace gradwire::split {

/// Bytes that n records of q bits take.
constexpr std::size_t record_bytes(std::size_t n, unsigned q) noexcept {
  return n * (q / 8) + (n * (q % 8) + 7) / 8;
}
/// Room that writers need for n records of at most q bits.
constexpr std::size_t record_room(std::size_t n, unsigned q) noexcept {
  return record_bytes(n, q) + n + 64;
}

/// Bytes of fewer than 8 bits may be packed where they lie.
template <typename Word>
void pack_records(const Word* records, std::size_t n, unsigned q, std::uint8_t* dst) noexcept;

/// src must be readable 8 bytes past its record_bytes(n, q).
template <typename Word>
void unpack_records(const std::uint8_t* src, std::size_t n, unsigned q, Word* records) noexcept;

/// Says where the record of an f16 or f32 lies in its word.
struct CountedCut {
  CountShape shape;
  unsigned dropped;  ///< So many bits lie below the record's.
  bool has_sign;
  bool skips_zeros;  ///< A word that is zero has no bits, and its count is 0.
};

/// Writes the count of each word's record to counts[] and the bits to `dst`, and returns the bytes
/// that those take. It needs 8 more.
template <typename Word>
std::size_t pack_counted(std::span<const Word> words, CountedCut cut, std::uint8_t* counts,
                         std::uint8_t* dst) noexcept;

/// False when a count asks for more bits than a record has. has_sign: a record's lowest bit is the
/// sign.
template <typename Word>
bool unpack_counted(SlackBitReader& in, const std::uint8_t* counts, std::size_t n, CountShape shape,
                    bool has_sign, Word* records) noexcept;

}  // namespace gradwire::split
