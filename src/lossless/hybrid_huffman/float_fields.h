// Splits a block of values into its exponents and the other bits, and joins them again.
//
//   -0.0123 in f32     1 01111000 1001001 10000101 11110000
//   exponent             01111000
//   other bytes        1          1001001 10000101 11110000
//
// The paper leaves signs and fractions as they are, since they are noise. But under autocast the
// last two bytes of an f32 are zero, and in a sum of such gradients they mostly are. So each of the
// other bytes goes through a stream of level 0 (docs/spec/format.md 13.3), which stores noise
// unchanged.
#pragma once

#include "gradwire/dtype.h"
#include "lossless/hybrid_huffman/block.h"
#include "stages/cascade/cascade.h"
#include "stages/exponents/kernels.h"

namespace gradwire::lossless::hybrid_huffman {

/// Holds the fields of one block at a time, with a byte of each value in each plane.
class FloatFields {
 public:
  /// Forgets the earlier blocks, so that a chunk's bytes do not depend on the thread that codes it.
  void start_chunk(DType dtype);

  /// Returns the exponents, and keeps the other bits for write_fractions.
  std::span<std::uint8_t> split(ByteSpan values);
  void write_fractions(ByteWriter& out);

  /// Reads the other bits of the values, and joins them with their exponents.
  void join(ByteSpan exponents, ByteReader& in, std::span<std::uint8_t> values);

 private:
  std::uint8_t* plane(std::size_t k);

  exponents::Layout layout_ = exponents::Layout::bf16;
  std::size_t size_ = 0;
  std::array<cascade::Code, 4> codes_;
  cascade::Workspace workspace_;
  Buffer planes_;
};

}  // namespace gradwire::lossless::hybrid_huffman
