// How a lossy bucket is cut into messages. A part is a whole tensor or a range of one, and a piece
// is the parts that travel together. All ranks cut alike.
#pragma once

#include "exchange/lossy/buffer.h"

namespace gradwire::exchange {

struct LossyPart {
  lossy::TensorCoder* coder = nullptr;
  TensorBuffer* buffer = nullptr;
  std::uint64_t first = 0;  ///< among the elements of the tensors that are exchanged together
  std::uint64_t n = 0;
  std::optional<std::size_t> begin = std::nullopt;  ///< of a range, in its tensor
  /// An exact tensor that must not move to a lossless all-reduce, which rounds its mean otherwise.
  bool stays_with_method = false;
};

/// The shape of a part's body. A range has one dimension.
inline std::span<const std::uint64_t> shape_of(const LossyPart& part) noexcept {
  return part.begin ? std::span(&part.n, 1) : part.coder->shape();
}

inline LossyPart range_of(const LossyPart& tensor, std::uint64_t begin, std::uint64_t n) noexcept {
  return {
      .coder = tensor.coder,
      .buffer = tensor.buffer,
      .first = tensor.first + begin,
      .n = n,
      .begin = begin,
  };
}

/// Appends a tensor to those that are exchanged together.
inline void append_part(std::vector<LossyPart>& tensors, LossyPart tensor) {
  tensor.first = tensors.empty() ? 0 : tensors.back().first + tensors.back().n;
  tensors.push_back(tensor);
}

struct LossyPiece {
  std::vector<LossyPart> parts;
  std::size_t bound = 0;  ///< the most bytes of its payload
  std::uint64_t elements = 0;
};

/// Most bytes of a lossy or lossless body in a payload. `bucket`: as for lossy::body_bound.
std::size_t lossy_part_bound(std::uint64_t n, std::uint64_t bucket, DType dtype);

/// Packs parts in order: large ones alone, and small ones together.
std::vector<LossyPiece> cut_lossy(const std::vector<LossyPart>& parts, DType dtype,
                                  std::uint64_t piece_elements = lossy::kRangeElements);

/// Cuts the elements from `first` to `last` into ranges that fit the cache. From a tensor's start
/// on, they begin at the quantizer's buckets.
std::vector<LossyPart> cut_ranges(std::span<const LossyPart> tensors, std::uint64_t first,
                                  std::uint64_t last);

/// A shard of nearly equal size for each rank, in pieces. Shards begin at a quantizer's bucket.
std::vector<std::vector<LossyPiece>> cut_lossy_shards(const std::vector<LossyPart>& tensors,
                                                      DType dtype, unsigned world);

}  // namespace gradwire::exchange
