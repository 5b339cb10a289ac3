// Runs an exchange among one rank of each node as an exchange of all ranks, on their Multiplexer.
#pragma once

#include "exchange/protocol/topology.h"
#include "gradwire/exchange.h"

namespace gradwire::exchange {

/// The ranks of `inner` are the nodes, each represented by this rank's counterpart. It must outlive
/// the result.
std::unique_ptr<Exchange> among_nodes(Exchange& inner, const Topology& topology, unsigned rank);

}  // namespace gradwire::exchange
