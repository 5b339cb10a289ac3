// How much the histories may take of each memory limit, together with the ranks that share it.
//
// By default they take a quarter of what the tightest limit would have free without them, and half
// under any wider one. A large job therefore leaves something for a small job with its own limit.
// A stated budget replaces these shares. An eighth of the smallest limit always stays free.
#pragma once

#include <map>

#include "nccl/history/node_counter.h"
#include "nccl/history/settings.h"

namespace gradwire::nccl::history {

struct BudgetState {
  MemoryLimit limit;       ///< the one that leaves the histories the least
  bool is_stated = false;  ///< The stated budget leaves them still less.
  std::int64_t budget_bytes = 0;
  NodeCounter::Sum held;  ///< by the ranks that share the budget
};

/// Not thread-safe.
class SharedLimits {
 public:
  explicit SharedLimits(Settings settings);

  /// Reads the limits again. The other functions use the latest reading.
  void measure();

  /// Returns false if a limit or the stated budget refuses. A negative size returns memory.
  bool reserve(std::int64_t bytes);
  std::int64_t held_bytes() const noexcept { return held_; }
  /// Says how much of that the kernel may reclaim, and therefore counts as available.
  void set_reclaimable(std::int64_t bytes) noexcept { reclaimable_ = bytes; }
  /// Returns the share of its memory that every history has to give back, which is usually 0.
  double excess_share() const;
  /// Whether the job could reach a limit that the kernel enforces before the next few readings.
  bool is_near_limit() const;

  /// Sets what this process needs, and returns the sum over the job's ranks on this node.
  std::int64_t set_demand(std::int64_t bytes);
  BudgetState state() const;

 private:
  struct Allowance {
    MemoryLimit limit;
    NodeCounter* held = nullptr;
    NodeCounter* used = nullptr;  ///< the part that the limit counts; null for a stated budget
    std::int64_t free = 0;        ///< what would be available without the histories
    std::int64_t budget = 0;      ///< up to which they grow
    std::int64_t threshold = 0;   ///< above which they shrink to the budget
  };

  NodeCounter& counter(const MemoryLimit& limit, const std::string& quantity);
  std::int64_t used_under(const MemoryLimit& limit) const;
  Allowance measure_allowance(const MemoryLimit& limit);
  void publish();

  Settings settings_;
  std::map<std::string, NodeCounter> counters_;
  std::vector<Allowance> allowances_;
  NodeCounter* job_demand_ = nullptr;
  std::int64_t held_ = 0, reclaimable_ = 0, demand_ = 0;
};

}  // namespace gradwire::nccl::history
