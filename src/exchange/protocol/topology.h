// Which ranks share a node.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace gradwire::exchange {

/// Nodes are numbered in the order of their first ranks.
class Topology {
 public:
  /// `labels`: by rank, equal for the ranks of a node; none for a single node. Throws
  /// invalid_argument for another number of them than `world`.
  Topology(std::span<const std::uint32_t> labels, unsigned world);

  unsigned world() const noexcept { return static_cast<unsigned>(nodes_.size()); }
  unsigned count() const noexcept { return static_cast<unsigned>(members_.size()); }
  /// One node, or one rank on each: no route can spare a link by sharing it.
  bool is_flat() const noexcept { return count() == 1 || count() == world(); }
  /// Returns how many ranks every node has at least. So many share the work for its link.
  unsigned smallest_node() const noexcept;

  unsigned node_of(unsigned rank) const noexcept { return nodes_[rank]; }
  bool together(unsigned a, unsigned b) const noexcept { return nodes_[a] == nodes_[b]; }
  unsigned local_rank(unsigned rank) const noexcept { return local_ranks_[rank]; }
  const std::vector<unsigned>& members(unsigned node) const noexcept { return members_[node]; }
  /// The member of `node` that works for `rank`: the one with the same local rank, so that a
  /// node's ranks share the work and each talks to one rank per node.
  unsigned counterpart(unsigned rank, unsigned node) const noexcept {
    return members_[node][local_ranks_[rank] % members_[node].size()];
  }

 private:
  std::vector<unsigned> nodes_, local_ranks_;
  std::vector<std::vector<unsigned>> members_;
};

}  // namespace gradwire::exchange
