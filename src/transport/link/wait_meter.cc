#include "transport/link/wait_meter.h"

#include <algorithm>
#include <cmath>

namespace gradwire::transport {
namespace {

constexpr double kRecentBytes = 12e6;
/// A sample adds at most this many sampling intervals. On a slow link that is still several times
/// the cost of coding, while one long wait for a late rank does not outweigh many fast transfers.
constexpr double kMaxWaitIntervals = 4;
/// This corresponds to 4 Gbit/s.
constexpr double kSlowSecondsPerByte = 2e-9;

}  // namespace

void WaitMeter::record(const LinkSample& sample, Mark& mark) {
  const Lock lock(mutex_);
  const double work_s = this->work_s();
  const double bytes = std::max(acknowledged_bytes(sample) - mark.acknowledged_bytes, 0.0);
  double own_s = sample.time_s - mark.time_s;
  if (!has_backlog(sample)) {
    const double sending_s = bytes / std::max(sample.max_bytes_per_s, 1.0);
    own_s = std::min(own_s, std::max(sample.delay_s, sending_s)) - (work_s - mark.work_s);
  }
  const double counted_s = wait_s_ - mark.wait_s;
  const double wait_s =
      std::clamp(own_s - counted_s, 0.0, kMaxWaitIntervals * sampling_interval_s(sample.sockets));
  wait_s_ += wait_s;
  const double explained_s = sample.socket_bytes_per_s > 0 ? bytes / sample.socket_bytes_per_s : 0;
  const double long_wait_s =
      std::clamp(own_s - (long_wait_s_ - mark.long_wait_s), 0.0, std::max(wait_s, explained_s));
  long_wait_s_ += long_wait_s;
  mark = {
      .time_s = sample.time_s,
      .acknowledged_bytes = mark.acknowledged_bytes + bytes,
      .work_s = work_s,
      .wait_s = wait_s_,
      .long_wait_s = long_wait_s_,
  };

  const double weight = std::exp(-bytes / kRecentBytes);
  recent_bytes_ = weight * recent_bytes_ + bytes;
  recent_wait_s_ = weight * recent_wait_s_ + wait_s;
  if (recent_bytes_ > kRecentBytes / 2) is_settled_.store(true, std::memory_order_relaxed);
  s_per_byte_.store(recent_wait_s_ / recent_bytes_, std::memory_order_relaxed);
  recent_long_wait_s_ = weight * recent_long_wait_s_ + long_wait_s;
  const bool is_slow = is_settled() && seconds_per_byte() >= kSlowSecondsPerByte;
  slow_s_per_byte_.store(is_slow ? recent_long_wait_s_ / recent_bytes_ : 0,
                         std::memory_order_relaxed);
}

}  // namespace gradwire::transport
