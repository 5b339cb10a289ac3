// The memory in which one thread encodes or decodes chunks. It is allocated on first use.
#pragma once

#include "lossless/hybrid_huffman/distance_run_length.h"
#include "lossless/hybrid_huffman/float_fields.h"

namespace gradwire::lossless::hybrid_huffman {

class Workspace {
 public:
  ZeroLocations& zeros() noexcept { return zeros_; }
  FloatFields& fields() noexcept { return fields_; }
  /// These have a byte for each of a block's n values, and extend to the end of the last group.
  std::span<std::uint8_t> residuals(std::size_t n) { return block_in(residuals_, n); }
  std::span<std::uint8_t> symbols(std::size_t n) { return block_in(symbols_, n); }

 private:
  static std::span<std::uint8_t> block_in(Buffer& buffer, std::size_t n) {
    return {cascade::aligned_room(buffer, group_count(n) * kGroupValues), n};
  }

  ZeroLocations zeros_;
  FloatFields fields_;
  Buffer residuals_, symbols_;
};

}  // namespace gradwire::lossless::hybrid_huffman
