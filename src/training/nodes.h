// What follows from the placement of ranks on nodes: who codes a tensor, and what plain training
// would send.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace gradwire::training {

/// A tensor is sliced if it has this many elements, and a quarter of a rank's fair share.
inline constexpr std::uint64_t kLeastSliced = std::uint64_t{1} << 20U;

/// Checkpoints keep each tensor's residual on its coder, so neither order may change.
enum class CoderOrder : std::uint8_t {
  largest_first,  ///< It balances the whole model.
  last_first,     ///< It also balances each of DDP's buckets, which fill from the last tensor on.
};

/// Returns LocalGroup::coders for nodes with so many ranks. In turn, each tensor is sliced, or goes
/// to the rank with the fewest elements so far.
std::vector<std::uint32_t> choose_coders(std::span<const std::uint64_t> sizes,
                                         const std::vector<bool>& can_slice, unsigned ranks,
                                         CoderOrder order,
                                         std::uint64_t least_sliced = kLeastSliced);

/// The uncompressed exchange with which a front end compares itself.
enum class Ring : std::uint8_t {
  of_ranks,  ///< It passes all ranks in their order, as NCCL's and Gloo's do.
  of_nodes,  ///< Each node sums first. On a single node, the ranks take the place of nodes.
};

/// Returns a rank's share of what that ring sends out of its node, for a tensor of `size` bytes.
/// `phases` is 2 for an all-reduce, and 1 for one of its halves.
std::uint64_t plain_bytes(Ring ring, std::span<const std::uint32_t> nodes, unsigned rank,
                          std::uint64_t size, unsigned phases = 2);

}  // namespace gradwire::training
