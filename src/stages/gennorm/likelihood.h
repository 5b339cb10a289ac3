// Finds the generalized normal distribution under which given magnitudes are most likely. It uses
// only basic arithmetic in a fixed order, so the result is the same on every CPU.
#pragma once

#include <span>

#include "base/numeric/gennorm.h"

namespace gradwire::gennorm {

struct Magnitude {
  double value = 0;
  double count = 0;
};

/// The magnitudes ascend. There is at least one, and all values and counts are positive.
/// The shape lies between kLeastBeta and kMostBeta, and fits no worse than 1 or 2 would.
Gennorm most_likely(std::span<const Magnitude> magnitudes);

}  // namespace gradwire::gennorm
