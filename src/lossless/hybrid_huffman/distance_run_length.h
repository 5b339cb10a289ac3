// Step 1 of the paper: zeros are coded apart from the other values, by their locations.
//
// Distance-run-length encoding gives each run of zeros two numbers: its distance from the previous
// run, and its length. Each of the two lists gets a dynamic Huffman code.
//
//   values      a b 0 0 0 c 0 d e f 0 0
//   distances   2         1   3            the nonzero values before each run
//   lengths         3       1       2
//   nonzero     a b c d e f                these go on to exponent prediction
//
// Scattered zeros make so many runs that a bitmap is smaller. Both forms are flag maps
// (docs/spec/format.md 7.2), which stages/entropy/flag_map.cc writes.
//
// A zero may be -0.0, as half of those in `gradient * mask` are. Only a chunk that has one stores
// the signs of its zeros, in a second flag map.
#pragma once

#include "base/buffer.h"
#include "base/bytes.h"
#include "base/simd/bitmap.h"
#include "gradwire/options.h"

namespace gradwire::lossless::hybrid_huffman {

/// Holds the zeros of one chunk at a time. Values are 2 or 4 bytes wide, and may be unaligned.
class ZeroLocations {
 public:
  /// Finds the zeros, and returns the other values. Those stay valid until the next call.
  ByteSpan remove(ByteSpan values, std::size_t width);
  /// Zeros::runs and Zeros::bitmap force that form; otherwise the smaller one is written.
  void write_locations(Zeros form, ByteWriter& out) const;
  /// Writes nothing if all zeros are positive.
  void write_signs(ByteWriter& out) const;

  /// Reads the locations among n values, and returns memory for the nonzero ones.
  std::span<std::uint8_t> read_locations(ByteReader& in, std::size_t n, std::size_t width);
  /// Reads the signs, if `in` has bytes left.
  void read_signs(ByteReader& in);
  /// Merges the zeros with the values that the caller has put into that memory.
  void restore(std::span<std::uint8_t> values, std::size_t width);

 private:
  template <typename Word>
  ByteSpan remove_words(ByteSpan values);
  template <typename Word>
  void restore_words(std::span<std::uint8_t> values);

  Bitmap zeros_, nonzero_, negative_zeros_;  ///< These have a bit for each value.
  Bitmap signs_;                             ///< This has a bit for each zero.
  bool has_signs_ = false;
  Buffer nonzero_values_, aligned_values_;
};

}  // namespace gradwire::lossless::hybrid_huffman
