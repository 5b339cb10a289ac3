// The choice behind local_group of gradwire/mpi.h, for callers that already know the nodes.
#pragma once

#include <vector>

#include "exchange/protocol/topology.h"
#include "gradwire/lossy.h"

namespace gradwire::mpi {

/// `state` is any state of the method, and `nodes` has each rank's node.
LocalGroup choose_group(const LossyState& state, const std::vector<LossyTensor>& tensors,
                        unsigned rank, std::vector<std::uint32_t> nodes);

/// Returns how many ranks every node has at least. So many share the work for its link.
unsigned smallest_node(const exchange::Topology& topology);

}  // namespace gradwire::mpi
