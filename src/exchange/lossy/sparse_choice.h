// The choice between a gather and two shots for the sparse gradients of one bucket.
#pragma once

#include "exchange/lossy/sum.h"
#include "exchange/lossy/work.h"

namespace gradwire::exchange {

/// Estimates the bytes of both from the step's densities, corrected by the last exchange.
class SparseChoice {
 public:
  bool prefers_two_shots(const LossyCall& call, std::size_t pieces) const;
  /// All ranks see the same counts, so that they normally choose alike.
  void observe(const LossyCall& call, const SumCounts& counts);

 private:
  // What was counted, relative to what was expected.
  double selected_ratio_ = 1;
  double union_ratio_ = 1;
};

}  // namespace gradwire::exchange
