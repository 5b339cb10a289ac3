#include "nccl/thread_count.h"

#include <algorithm>

namespace gradwire::nccl {

unsigned default_thread_count(const CpuLimits& limits, int ranks, unsigned helper_threads) {
  constexpr int kMaxCount = 16;
  // Each rank in this mask keeps one core for the thread that runs the training script.
  const int node = std::max({limits.own_mask, limits.parent_mask, 1});
  const int ranks_in_mask = (ranks * limits.own_mask + node - 1) / node;
  int count = limits.own_mask - ranks_in_mask;
  // A ring enters a node through one rank and leaves it through another. Both must fit the quota.
  if (limits.quota)
    count = std::min(count, static_cast<int>((*limits.quota - ranks) / std::min(ranks, 2)));
  // NCCL's helper threads take their cores whatever else runs, on at least two connections.
  const int cores = std::min(limits.own_mask, static_cast<int>(limits.quota.value_or(kMaxCount)));
  count = std::max(count, std::min(1 + 2 * static_cast<int>(helper_threads), cores));
  return static_cast<unsigned>(std::clamp(count, 1, kMaxCount));
}

}  // namespace gradwire::nccl
