// Permuted block-diagonal masks, a reconstruction of MPDCompress (Supic et al. 2018). An entry of a
// matrix is kept if its row and its column belong to the same block.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

namespace gradwire {

/// The rows or the columns of a matrix, permuted and divided into blocks of nearly equal size.
class BlockAxis {
 public:
  /// Throws Error(invalid_argument) unless `order` is a permutation of at least `blocks` indices.
  BlockAxis(std::vector<std::uint32_t> order, std::uint32_t blocks);
  /// The same on every platform.
  static BlockAxis random(std::uint32_t size, std::uint32_t blocks, std::uint64_t seed);

  const std::vector<std::uint32_t>& order() const { return order_; }
  /// By block; larger ones come first.
  const std::vector<std::size_t>& sizes() const { return sizes_; }
  /// `order` with each block padded to the largest by -1. It gathers a product's inputs.
  const std::vector<std::int64_t>& padded() const { return padded_; }
  /// Each index's position in `padded`. It gathers a product's outputs.
  const std::vector<std::int64_t>& slots() const { return slots_; }

 private:
  std::vector<std::uint32_t> order_;
  std::vector<std::size_t> sizes_;
  std::vector<std::int64_t> padded_, slots_;
};

/// For each entry of the dense blocks, of shape (blocks, height, width), its position in the
/// row-major matrix, or -1 for padding. Throws Error(invalid_argument) if the block counts differ.
std::vector<std::int64_t> block_positions(const BlockAxis& rows, const BlockAxis& columns);

}  // namespace gradwire
