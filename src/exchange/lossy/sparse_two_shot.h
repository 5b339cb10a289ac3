// Means of sparse gradients whose traffic stays bounded as ranks are added. They equal those of
// plan_gather. See docs/reference/exchange-protocol.md 9.2.
#pragma once

#include "exchange/lossy/work.h"

namespace gradwire::exchange {

/// For pipelines that have a `select` and refuse non-finite gradients.
ExchangeFactory plan_sparse_two_shot(const LossyLayout& layout);

}  // namespace gradwire::exchange
