// The memory that the histories of a node may use, and this process's part of it.
#pragma once

#include "base/threads/mutex.h"
#include "nccl/history/shared_limits.h"
#include "nccl/history/statistics.h"

namespace gradwire::nccl::history {

/// Thread-safe.
class Budget {
 public:
  explicit Budget(Settings settings);

  const Settings& settings() const noexcept { return settings_; }

  /// Accounts for memory, if the node can spare it. A negative size returns it.
  bool reserve(std::int64_t bytes);
  /// The same for memory that the kernel can reclaim, and therefore still counts as available.
  bool reserve_reclaimable(std::int64_t bytes);
  std::int64_t held_bytes();
  BudgetState state();
  /// Whether the segments must be reclaimable, which they are once a limit has been near.
  /// Before that, a kernel that trims its page cache in advance would take them for no reason.
  bool wants_reclaimable() const noexcept { return wants_reclaimable_; }

  /// Returns the share of its memory that every history has to give back: 0 unless the node is
  /// short.
  double excess_share();

  /// Changes the memory that this process's recurring blocks would take. `is_short` says that it
  /// lacks that memory.
  void add_demand(std::int64_t bytes, bool is_short);

 private:
  bool reserve_locked(std::int64_t bytes) GRADWIRE_REQUIRES(mutex_);
  void measure() GRADWIRE_REQUIRES(mutex_);

  Settings settings_;
  Mutex mutex_;
  SharedLimits limits_ GRADWIRE_GUARDED_BY(mutex_);
  std::atomic<bool> wants_reclaimable_ = limits_.is_near_limit();
  std::int64_t demand_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::int64_t peak_demand_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  bool has_been_short_ GRADWIRE_GUARDED_BY(mutex_) = false;
  std::chrono::steady_clock::time_point next_measurement_ GRADWIRE_GUARDED_BY(mutex_);
  std::int64_t reclaimable_ GRADWIRE_GUARDED_BY(mutex_) = 0;
};

}  // namespace gradwire::nccl::history
