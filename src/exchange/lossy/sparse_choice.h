// The choice between a gather and two shots for sparse gradients.
#pragma once

#include "exchange/lossy/work.h"

namespace gradwire::exchange {

/// In each step, whichever of plan_gather and plan_sparse_two_shot is expected to send less.
ExchangeFactory plan_smaller_sparse(const LossyLayout& layout);

}  // namespace gradwire::exchange
