// SGD with momentum and weight decay, for one tensor.
#pragma once

#include <span>

#include "gradwire/averager.h"
#include "network.h"

inline constexpr gradwire::mpi::SgdSettings kSgd{.momentum = 0.9};

/// The three buffers hold all tensors.
void sgd_step(const Parameter& parameter, const gradwire::mpi::SgdSettings& sgd,
              std::span<float> weights, std::span<float> velocity, std::span<const float> mean,
              float rate, float decay);
