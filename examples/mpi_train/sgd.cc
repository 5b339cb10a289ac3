#include "sgd.h"

#include <cmath>

namespace {

/// Without gradients, a velocity decays into subnormal numbers, which many CPUs handle slowly.
float flush_to_zero(float value) { return std::abs(value) < 1e-30F ? 0 : value; }

}  // namespace

void sgd_step(const Parameter& parameter, const gradwire::mpi::SgdSettings& sgd,
              std::span<float> weights, std::span<float> velocity, std::span<const float> mean,
              float rate, float decay) {
  const auto momentum = static_cast<float>(sgd.momentum);
  const auto gain = static_cast<float>(1 - sgd.dampening);
  for (std::size_t i = parameter.offset; i < parameter.offset + parameter.size; ++i) {
    const float direct = sgd.mean_is_velocity ? mean[i] : 0;
    const float gradient = mean[i] - direct + decay * weights[i];
    velocity[i] = flush_to_zero(momentum * velocity[i] + gain * gradient);
    weights[i] -= rate * (velocity[i] + gain * direct);
  }
}
