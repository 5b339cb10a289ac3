// Finding out which ranks share a node, and so its link to the other nodes. The result is what
// ExchangeOptions::nodes and MultiplexerOptions::nodes take.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace gradwire {

/// Hashes of what a process knows about where it runs.
struct NodeIdentity {
  std::uint64_t label = 0;    ///< of the variable GRADWIRE_NODE; 0 if it is not set
  std::uint64_t machine = 0;  ///< of the running kernel, which its containers share
  std::uint64_t host = 0;     ///< of host name, network namespace and the launcher's node number
};

NodeIdentity node_identity();

/// The node of each rank, numbered in the order of their first ranks, from all ranks' identities.
/// Labels decide if there are any. Otherwise a node is a machine or, if all ranks are on one
/// machine, a host. Throws Error(invalid_argument) if only some ranks have a label.
std::vector<std::uint32_t> find_nodes(std::span<const NodeIdentity> ranks);

}  // namespace gradwire
