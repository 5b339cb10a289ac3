// Hands a bucket's mean to a caller that keeps it elsewhere, as on a device, in pieces that fit the
// caller's buffer. Sparse tensors come as indices and values, and the others as dense runs.
#pragma once

#include "exchange/lossy/buffer.h"

namespace gradwire::exchange {

/// The elements from `first` to `last` of a tensor, which go to the output from `offset` on.
struct MeanRange {
  TensorBuffer* buffer = nullptr;
  std::size_t first = 0, last = 0;
  std::uint64_t offset = 0;
};

class MeanReader {
 public:
  MeanReader() = default;
  /// The ranges ascend in the output.
  MeanReader(DType dtype, const std::vector<MeanRange>& ranges);

  /// See LossyBucket::take_mean.
  std::optional<MeanPiece> next(std::span<std::uint8_t> out);

 private:
  MeanPiece next_sparse(std::span<std::uint8_t> out);
  MeanPiece next_dense(std::span<std::uint8_t> out);

  DType dtype_ = DType::f32;
  std::vector<MeanRange> sparse_, dense_;  ///< what is left of them, the next one last
};

}  // namespace gradwire::exchange
