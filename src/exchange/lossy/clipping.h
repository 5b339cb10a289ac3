// DGC's local clipping for the tensors that a step sends losslessly. Error feedback clips the
// others as it adds them.
#pragma once

#include "exchange/lossy/work.h"

namespace gradwire::exchange {

/// Returns a factory that clips those of `tensors` that the step sends losslessly, in place, and
/// then calls `start`. In a local group it thus clips the node's mean, as error feedback does.
ExchangeFactory with_clipping(std::vector<LossyPart> tensors, ExchangeFactory start);

}  // namespace gradwire::exchange
