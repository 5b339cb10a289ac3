// How a bucket of a lossy method is cut: pieces of whole tensors, or of runs of a tensor.
// In: tensors with their coders.
// Out: pieces, and the most bytes that one may take.
// Assumes: the same on all ranks.
#pragma once

#include "lossy/coder/coder.h"

namespace gradwire::exchange {

/// A tensor of a bucket, or a run of its elements.
struct LossyPart {
  lossy::TensorCoder* coder = nullptr;
  std::uint64_t first = 0;  ///< element in the bucket
  std::uint64_t n = 0;
  std::uint64_t begin = 0;  ///< element in the tensor

  lossy::TensorCoder::Range range() const noexcept {
    return {static_cast<std::size_t>(begin), static_cast<std::size_t>(n)};
  }
};

/// What is sent at a time.
struct LossyPiece {
  std::vector<LossyPart> parts;
  std::size_t bound = 0;
  std::uint64_t elements = 0;
};

inline constexpr std::uint64_t kLossyPieceElements = 65536;

/// Most bytes of a body of either kind in a payload. `bucket`: as for lossy::body_bound.
std::size_t lossy_part_bound(std::uint64_t n, std::uint64_t bucket, DType dtype);

/// Packs whole tensors, or runs, in order: large ones alone, small ones together.
std::vector<LossyPiece> cut_lossy(const std::vector<LossyPart>& parts, DType dtype,
                                  std::uint64_t piece_elements = kLossyPieceElements);

/// A shard of nearly equal size for each rank, in the order of the bucket, in pieces. Runs begin at
/// a quantiser's bucket.
std::vector<std::vector<LossyPiece>> cut_lossy_shards(const std::vector<LossyPart>& tensors,
                                                      DType dtype, unsigned world);

/// The bucket's elements from `first` to `last` in pieces, whatever the quantiser's buckets.
std::vector<LossyPiece> cut_lossy_range(const std::vector<LossyPart>& tensors, DType dtype,
                                        std::uint64_t first, std::uint64_t last);

}  // namespace gradwire::exchange
