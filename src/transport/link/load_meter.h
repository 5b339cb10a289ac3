// Tells at one end of a connection whether its CPU is the limit, and not the link.
//
// A receiver has to tell its sender, because NCCL's few megabytes in flight fit into the sockets'
// buffers. A sender with many cores would compress everything for a peer that cannot decode as
// fast.
#pragma once

#include <utility>

namespace gradwire::transport {

struct CpuLoad {
  double work_s = 0;   ///< the total time that the process's threads have spent on any connection
  double threads = 1;  ///< that can work at once
};

class LoadMeter {
 public:
  static constexpr unsigned kPiecesPerPeriod = 32;

  /// Takes a large piece, and whether it has waited for the link. Returns whether is_overloaded()
  /// has changed.
  bool record(double time_s, const CpuLoad& load, bool has_waited) {
    const double gap_s = time_s - std::exchange(time_s_, time_s);
    const double worked_s = (load.work_s - std::exchange(work_s_, load.work_s)) / load.threads;
    if (gap_s < kPauseSeconds) {
      period_.seconds += gap_s;
      period_.work_s += worked_s;
    }
    period_.awaited_pieces += has_waited ? 1 : 0;
    if (++period_.pieces < kPiecesPerPeriod) return false;
    const Period period = std::exchange(period_, {});
    // A thread that reads each packet as it arrives is busy too, although it waits for the link.
    const bool is_overloaded =
        period.work_s > kBusyShare * period.seconds && 2 * period.awaited_pieces < period.pieces;
    return std::exchange(is_overloaded_, is_overloaded) != is_overloaded;
  }

  bool is_overloaded() const noexcept { return is_overloaded_; }

 private:
  /// A longer gap between two pieces is a pause of the job.
  static constexpr double kPauseSeconds = 5e-3;
  static constexpr double kBusyShare = 0.8;

  struct Period {
    double seconds = 0, work_s = 0;
    unsigned pieces = 0, awaited_pieces = 0;
  };

  Period period_;
  double time_s_ = 0, work_s_ = 0;  ///< at the last piece
  bool is_overloaded_ = false;
};

}  // namespace gradwire::transport
