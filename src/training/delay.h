// Delay compensation: an optimizer's momentum is shortened by the delay of error feedback.
//
// A momentum of beta spreads a gradient over the next 1 / (1 - beta) steps, its *horizon*. Error
// feedback already sums gradients and releases them late, and the two delays in series make
// training oscillate.
#pragma once

#include <cstdint>
#include <utility>

namespace gradwire::training {

/// At 0, PyTorch's SGD would ignore the dampening and create no velocity.
inline constexpr double kLeastMomentum = 1e-6;

/// Returns SGD's momentum and dampening for a gradient that has waited for `delay` steps. The
/// momentum must be above 0 and below 1. Nesterov momentum does not go with the result.
std::pair<double, double> compensated_sgd(double momentum, double dampening, double delay);

/// Returns Adam's betas likewise, for a parameter that has had so many steps.
std::pair<double, double> compensated_adam(double beta1, double beta2, std::uint64_t steps,
                                           double delay);

}  // namespace gradwire::training
