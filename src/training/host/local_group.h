// The choice behind local_group of gradwire/mpi.h, for callers that already know the nodes.
#pragma once

#include <vector>

#include "exchange/protocol/topology.h"
#include "gradwire/lossy.h"

namespace gradwire::training::host {

/// `state` is any state of the method, and `nodes` has each rank's node.
LocalGroup choose_group(const LossyState& state, const std::vector<LossyTensor>& tensors,
                        unsigned rank, std::vector<std::uint32_t> nodes, bool may_slice = true);

}  // namespace gradwire::training::host
