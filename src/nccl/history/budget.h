// The memory that the histories of a node may use, and this process's part of it.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <vector>

#include "nccl/history/shared_limits.h"

namespace gradwire::nccl::history {

/// Bytes of the history. Their segment's memory is freed with the last pointer into it.
using Memory = std::shared_ptr<std::uint8_t>;

/// The largest values since the process started, for the report.
struct Peaks {
  std::atomic<std::int64_t> held_bytes = 0;  ///< by this process
  /// The budget that would have sufficed on this node, or 0 if none has been too small.
  std::atomic<std::int64_t> sufficient_bytes = 0;
};
Peaks& peaks();

/// Thread-safe. It must outlive the memory that it hands out.
class Budget {
 public:
  explicit Budget(Settings settings);
  ~Budget();
  Budget(const Budget&) = delete;
  Budget& operator=(const Budget&) = delete;
  Budget(Budget&&) = delete;
  Budget& operator=(Budget&&) = delete;

  const Settings& settings() const noexcept { return settings_; }

  /// Returns kSegmentBytes, or null if the node cannot spare them.
  Memory allocate();
  /// Accounts for memory that lives elsewhere, if the node can spare it. A negative size returns
  /// it.
  bool reserve(std::int64_t bytes);
  std::int64_t held_bytes();
  BudgetState state();

  /// Returns the share of its memory that every history has to give back: 0 unless the node is
  /// short.
  double excess_share();

  /// Changes the memory that this process's recurring blocks would take at both ends. `is_short`
  /// says that one of the ends lacks it.
  void add_demand(std::int64_t bytes, bool is_short);

 private:
  bool reserve_locked(std::int64_t bytes);
  void measure();
  bool map_region();
  void free_segment(std::uint8_t* segment);

  Settings settings_;
  std::mutex mutex_;
  SharedLimits limits_;
  std::int64_t demand_ = 0, peak_demand_ = 0;
  bool has_been_short_ = false;
  std::chrono::steady_clock::time_point next_measurement_;
  std::vector<void*> regions_;
  std::vector<std::uint8_t*> unused_;  ///< segments of the regions; they have no pages
};

}  // namespace gradwire::nccl::history
