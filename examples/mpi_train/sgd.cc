#include "sgd.h"

#include <algorithm>
#include <cmath>

#include "network.h"

namespace {

/// The update is velocity = momentum * velocity + gain * (mean + decay * weight).
struct Coefficients {
  float momentum;
  float gain;
};

Coefficients coefficients_for(const std::string& name, const ExchangeReport& report) {
  if (report.with_momentum.contains(name)) return {.momentum = 0, .gain = 1};
  if (!report.delays.contains(name)) return {.momentum = kMomentum, .gain = 1};
  // Momentum spreads a gradient over `horizon` steps. Error feedback has already delayed it, so the
  // horizon is shortened, and the gain keeps the gradient's total weight the same.
  const float horizon = 1 / (1 - kMomentum);
  const float shortened = std::max({horizon - report.delays.at(name), horizon / 3, 1.0F});
  return {.momentum = 1 - 1 / shortened, .gain = horizon / shortened};
}

/// Without gradients, a velocity decays into subnormal numbers, which many CPUs handle slowly.
float flush_to_zero(float value) { return std::abs(value) < 1e-30F ? 0 : value; }

}  // namespace

void sgd_step(std::span<float> weights, std::span<float> velocity, std::span<const float> mean,
              float learning_rate, float weight_decay, const ExchangeReport& report) {
  for (const Parameter& parameter : parameters()) {
    const auto [momentum, gain] = coefficients_for(parameter.name, report);
    // Momentum would have multiplied the decay by 1 / (1 - kMomentum), but here it is turned off.
    float decay = weight_decay;
    if (report.with_momentum.contains(parameter.name)) decay /= 1 - kMomentum;
    for (std::size_t i = parameter.offset; i < parameter.offset + parameter.size; ++i) {
      velocity[i] = flush_to_zero(momentum * velocity[i] + gain * (mean[i] + decay * weights[i]));
      weights[i] -= learning_rate * velocity[i];
    }
  }
}
