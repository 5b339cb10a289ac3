// Exchanges for pipelines that send indices and refuse non-finite gradients. Their means equal
// those of plan_gather.
#pragma once

#include "exchange/lossy/work.h"

namespace gradwire::exchange {

ExchangeFactory plan_sparse_two_shot(const LossyLayout& layout);

/// In each step a gather or two shots, whichever is expected to send less.
ExchangeFactory plan_smaller_sparse(const LossyLayout& layout);

}  // namespace gradwire::exchange
