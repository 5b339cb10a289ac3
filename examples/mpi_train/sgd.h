// SGD with momentum, which takes account of what a lossy method has done to the gradient.
#pragma once

#include <span>

#include "averager.h"

inline constexpr float kMomentum = 0.9F;

void sgd_step(std::span<float> weights, std::span<float> velocity, std::span<const float> mean,
              float learning_rate, float weight_decay, const ExchangeReport& report);
