// An exchange rounds a sum to its dtype before it divides, so in f16 a mean that fits may overflow.
// Those elements, which are the same on all ranks, are averaged again in f32. All others keep their
// bits.
#pragma once

#include "mpi/call.h"

namespace gradwire::mpi {

class HalfOverflows {
 public:
  /// Tells whether any of these f16 means is not finite.
  static bool are_in(ByteSpan means);
  /// Returns the call that averages those again. This rank's terms are `terms` times `factor`.
  Call begin(ByteSpan means, ByteSpan terms, DType dtype, double factor);
  /// After that call has succeeded, this replaces the means that have become finite.
  void end(std::span<std::uint8_t> means);

 private:
  std::vector<float> values_;
};

}  // namespace gradwire::mpi
