// Tells whether the CPU limits the connections of a process, and not the link.
//
// Receivers pass that on, because a sender cannot see it: NCCL's few megabytes in flight fit into
// the sockets' buffers. With many cores it would compress everything for a peer that cannot keep
// up.
#pragma once

#include <atomic>
#include <utility>

#include "base/threads/mutex.h"

namespace gradwire::transport {

/// Thread-safe.
class LoadMeter {
 public:
  /// Smaller pieces are left out, since a job of those waits for round trips.
  static constexpr std::size_t kMinBytes = std::size_t{64} << 10U;
  static constexpr unsigned kPiecesPerPeriod = 32;

  /// A large piece that any connection has sent or received.
  struct Piece {
    double time_s = 0;
    double work_s = 0;   ///< the total time that the process's threads have spent on connections
    double threads = 1;  ///< that can work at once
    bool has_waited = false;  ///< for the link
  };

  void record(const Piece& piece) {
    const Lock lock(mutex_);
    const Piece last = std::exchange(last_, piece);
    if (piece.time_s - last.time_s < kPauseSeconds) {
      period_.available_s += (piece.time_s - last.time_s) * piece.threads;
      period_.work_s += piece.work_s - last.work_s;
    }
    period_.waits += piece.has_waited ? 1 : 0;
    if (++period_.pieces < kPiecesPerPeriod) return;
    const Period period = std::exchange(period_, {});
    // A thread that reads each packet as it arrives is busy too, although it waits for the link.
    if (period.work_s > kBusyShare * period.available_s && 2 * period.waits < period.pieces)
      is_overloaded_ = true;
    if (period.work_s <= kRelievedShare * period.available_s) is_overloaded_ = false;
  }

  bool is_overloaded() const noexcept { return is_overloaded_; }

 private:
  /// A longer gap between two pieces is a pause of the job.
  static constexpr double kPauseSeconds = 5e-3;
  static constexpr double kBusyShare = 0.8;
  /// Coding about doubles the work, so above this share it would bring the overload back.
  static constexpr double kRelievedShare = 0.5;

  struct Period {
    double available_s = 0, work_s = 0;
    unsigned pieces = 0, waits = 0;
  };

  Mutex mutex_;
  Period period_ GRADWIRE_GUARDED_BY(mutex_);
  Piece last_ GRADWIRE_GUARDED_BY(mutex_);
  std::atomic<bool> is_overloaded_ = false;
};

}  // namespace gradwire::transport
