// Estimates how fast a connection could send if it had enough data.
//
// WaitingRule weighs saved bytes with this rate. One that is too low makes a job wait for
// acknowledgments where sending would be faster, and references then leave nothing to measure. So
// the estimate errs upwards: it takes only samples that the link has limited, follows the higher
// ones, and rises while it is relied on without a new sample.
//
// Short bursts are an exception. A token bucket lets them through at any speed, and deltas consist
// of nothing else. They do not raise a rate that was measured behind a backlog.
#pragma once

#include <array>
#include <cstdint>

#include "transport/link/link_meter.h"

namespace gradwire::transport {

class RateEstimate {
 public:
  /// On any link, a byte costs this much CPU time. It applies until the link has been measured.
  static constexpr double kMinSecondsPerByte = 5e-10;

  void record(const LinkSample& sample);
  /// Takes time that was spent waiting because of the estimate.
  void age(double seconds) { age_s_ += seconds; }
  /// The next sample is of a new connection.
  void restart() { acknowledged_bytes_ = 0; }

  bool is_measured() const noexcept { return bytes_per_s_ > 0; }
  double seconds_per_byte() const;

 private:
  /// Forgets that the rate was measured behind a backlog if megabytes have been delivered faster.
  void check_throughput(double time_s, double delivered_bytes);

  std::array<double, 8> recent_{};
  std::uint64_t samples_ = 0;
  std::uint64_t backlog_samples_ = 0;
  double window_start_s_ = 0;
  double window_bytes_ = 0;
  double acknowledged_bytes_ = 0;  ///< at the last sample
  double time_s_ = 0;              ///< of the last sample
  double bytes_per_s_ = 0;
  double age_s_ = 0;
};

}  // namespace gradwire::transport
