#include "nccl/thread_count.h"

#include <algorithm>

namespace gradwire::nccl {

unsigned default_thread_count(const CpuLimits& limits, int ranks) {
  constexpr int kMaxCount = 8;
  // Each rank in this mask keeps one core for the thread that runs the training script.
  const int node = std::max({limits.own_mask, limits.parent_mask, 1});
  const int ranks_in_mask = (ranks * limits.own_mask + node - 1) / node;
  int count = limits.own_mask - ranks_in_mask;
  // A ring enters a node through one rank and leaves it through another. Both must fit the quota.
  if (limits.quota)
    count = std::min(count, static_cast<int>((*limits.quota - ranks) / std::min(ranks, 2)));
  return static_cast<unsigned>(std::clamp(count, 1, kMaxCount));
}

}  // namespace gradwire::nccl
