// How much more host memory a job may take.
#pragma once

#include <cstdint>

namespace gradwire {

/// Returns the bytes that the ranks on this node can still take together, within the node's memory,
/// their cgroups and Slurm's limit. The page cache counts as available. A NUMA binding and `ulimit`
/// are left out, since they apply to single ranks. Without /proc, it is the physical memory.
std::uint64_t available_memory();

}  // namespace gradwire
