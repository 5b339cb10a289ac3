// Finding out which ranks share a node, and so its link to the other nodes. The result is what
// ExchangeOptions::nodes and MultiplexerOptions::nodes take.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

namespace gradwire {

class Exchange;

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
/// `job_ranks` are as in MultiplexerOptions.
std::vector<std::uint32_t> find_nodes(std::span<const NodeIdentity> ranks,
                                      std::span<const std::uint32_t> job_ranks = {});

/// Runs an exchange whose ranks are the nodes on a Multiplexer of all ranks: each rank works with
/// those at its own position in the other nodes. `inner` is that of this rank's node and outlives
/// the result. Throws Error(invalid_argument) unless `nodes`, by rank, are of one size.
std::unique_ptr<Exchange> among_nodes(Exchange& inner, std::span<const std::uint32_t> nodes,
                                      unsigned rank);

}  // namespace gradwire
