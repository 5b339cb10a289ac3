// The biases, norms and other short tensors of a gather's piece that are sent losslessly. They
// share one body, because a body of their own would cost each more time than its elements do.
#pragma once

#include "exchange/lossy/sum.h"

namespace gradwire::exchange {

/// Whether a part goes into the shared body in the steps that send it losslessly.
bool is_short(const LossyPart& part) noexcept;

class ShortTensors {
 public:
  /// Both must outlive it.
  ShortTensors(const LossyPiece& piece, const LossyWork& work);

  bool contains(const LossyPart& part) const { return is_short(part) && work_->is_exact(part); }

  // The body comes first in a payload. If there are no such tensors, these do nothing.
  void encode(Bytes& payload) const;
  /// Reads it from all ranks' payloads, and stores the means.
  SumCounts average(std::span<ByteReader> ranks) const;
  /// Returns the tensors' values in one rank's payload, one behind the other.
  std::vector<float> decode(ByteReader& in) const;

 private:
  const LossyWork* work_;
  std::vector<const LossyPart*> parts_;
  std::uint64_t elements_ = 0, padded_ = 0;
  std::vector<std::uint64_t> shape_;  ///< of the body
};

}  // namespace gradwire::exchange
