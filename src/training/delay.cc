#include "training/delay.h"

#include <algorithm>
#include <bit>

namespace gradwire::training {
namespace {

/// This is the horizon of Adam's default beta2.
constexpr double kLongestVarianceHorizon = 1000;

double shortened(double beta, double delay) {
  return 1 - 1 / std::max(1 / (1 - beta) - delay, 1.0);
}

}  // namespace

std::pair<double, double> compensated_sgd(double momentum, double dampening, double delay) {
  // With under a third of the horizon, learning rates that dense training tolerates can diverge.
  delay = std::min(delay, 2.0 / 3 / (1 - momentum));
  const double shorter = std::max(shortened(momentum, delay), kLeastMomentum);
  // Each gradient keeps its total weight, and the velocity its scale.
  return {shorter, 1 - (1 - dampening) * (1 - shorter) / (1 - momentum)};
}

// The second moment spans as many updates of an element as it spanned steps. Adam's bias correction
// assumes a constant beta2, but is near 1 for a horizon of half the steps so far. That limit grows
// in powers of two, so that a compiled step is rarely recompiled.
std::pair<double, double> compensated_adam(double beta1, double beta2, std::uint64_t steps,
                                           double delay) {
  const double limit = std::max(static_cast<double>(std::bit_floor(steps)) / 2, 1.0);
  const double horizon = std::min({(1 + delay) / (1 - beta2), kLongestVarianceHorizon, limit});
  return {shortened(beta1, delay), std::max(beta2, 1 - 1 / horizon)};
}

}  // namespace gradwire::training
