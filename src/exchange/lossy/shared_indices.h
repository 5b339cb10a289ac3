// An all-reduce of the selected values, for pipelines whose ranks all select the same indices.
#pragma once

#include "exchange/lossy/work.h"

namespace gradwire::exchange {

/// Gives the means of a gather, but the traffic per rank levels off with the world size.
std::unique_ptr<Exchange> reduce_shared_indices(const LossyCall& call);

}  // namespace gradwire::exchange
