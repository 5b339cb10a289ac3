#include "transport/policy/socket_count.h"

#include <algorithm>
#include <utility>

#include "transport/options.h"

namespace gradwire::transport {
namespace {

constexpr double kRoundTripsPerPeriod = 10, kMinPeriodSeconds = 0.1;
/// A longer gap between two writes means that the receiver was late, and counts only this much.
constexpr double kMaxGapRoundTrips = 4;
constexpr double kMinWaitingShare = 0.25;
constexpr unsigned kGrowth = 4;
constexpr double kMinGain = 1.1;
/// New sockets fill the path's queues at first, which looks like a gain. One below this factor must
/// therefore last for several periods.
constexpr double kClearGain = 2;
constexpr double kRisingRate = 1.2;
constexpr unsigned kPeriodsToConfirm = 3;
/// After a failed trial, the next one waits until throughput has fallen to this share.
constexpr double kWorseLink = 0.7;
constexpr unsigned kMaxPause = 256;
/// This is two thirds of the lowest usual limit of a flow.
constexpr double kMinLimitedBytesPerSecond = 420e6;
/// A host's queue holds more than one packet if its own card is the bottleneck.
constexpr std::size_t kPacketBytes = 70'000;
/// A longer delay shows a queue on the path. It may be a shaper's or a full switch's, which
/// further sockets would only share. Four cost little in that case, so it justifies no more.
constexpr double kQueueSeconds = 2.5e-4;
constexpr unsigned kLimitedSamples = 8;

}  // namespace

bool SocketCount::is_undecided() const noexcept {
  using enum SocketReason;
  return settled_ != max_ && (reason_ == minimum || reason_ == speeding_up || reason_ == trial);
}

void SocketCount::limit_to(unsigned max, SocketReason reason) {
  reason_ = reason;
  max_ = max;
  settled_ = std::min(settled_, max);
  wanted_ = std::min(wanted_, max);
}

void SocketCount::return_to(unsigned min) {
  if (wanted_ > min) settled_ = wanted_ = min;
  if (reason_ != SocketReason::few_descriptors && reason_ != SocketReason::refused)
    reason_ = SocketReason::minimum;
}

void SocketCount::record(double time_s, std::size_t bytes, const TcpState& state) {
  const double round_trip = state.min_round_trip_s;
  if (settled_ == max_ || round_trip < kLongRoundTripSeconds) return;
  const double gap_s = time_s - std::exchange(last_record_s_, time_s);
  period_.seconds += std::min(gap_s, kMaxGapRoundTrips * round_trip);
  period_.bytes += static_cast<double>(bytes);
  period_.samples += 1;
  period_.samples_with_waiting_data += state.unsent_bytes > 0 ? 1 : 0;
  period_.relative_round_trips += state.round_trip_s / round_trip;

  const double length = std::max(kRoundTripsPerPeriod * round_trip, kMinPeriodSeconds);
  if (period_.seconds < (is_warm_ ? length : length / 2)) return;
  const Period period = std::exchange(period_, {});
  if (std::exchange(is_warm_, true)) judge(period);
}

void SocketCount::check_flow_limit(const LinkEstimate& link) {
  const LinkSample& sample = link.latest();
  const bool path_queues = sample.delay_s > kQueueSeconds;
  if (settled_ >= max_ || sample.sockets < settled_ || !(has_backlog(sample) || path_queues))
    return;
  const bool is_fast =
      link.is_measured() && settled_ * kMinLimitedBytesPerSecond * link.seconds_per_byte() <= 1;
  if (!is_fast || sample.device_queue_bytes > kPacketBytes || (path_queues && settled_ > 1)) {
    limited_samples_ -= std::min(limited_samples_, 1U);
  } else if (++limited_samples_ == kLimitedSamples) {
    limited_samples_ = 0;
    settled_ = wanted_ = std::min(kGrowth * settled_, max_);
    reason_ = SocketReason::flow_limit;
  }
}

void SocketCount::judge(const Period& period) {
  const double bytes_per_s = period.bytes / period.seconds;
  const unsigned before = settled_;
  if (wanted_ != settled_) {
    if (bytes_per_s < kMinGain * settled_bytes_per_s()) {
      full_link_bytes_per_s_ = settled_bytes_per_s();
      periods_since_failure_ = 0;
      pause_ = std::min(2 * pause_, kMaxPause);
      reason_ = SocketReason::no_gain;
      change_to(settled_);
      return;
    }
    const bool is_clear = bytes_per_s >= kClearGain * settled_bytes_per_s();
    if (!is_clear && ++trial_periods_ < kPeriodsToConfirm) return;
    settled_ = wanted_;
    full_link_bytes_per_s_ = 0;
    pause_ = 1;
  }
  // While TCP is still speeding up by itself, a trial would get the credit for that.
  const bool is_rising = wanted_ == before && bytes_per_s > kRisingRate * settled_bytes_per_s();
  recent_bytes_per_s_.at(periods_++ % recent_bytes_per_s_.size()) = bytes_per_s;
  ++periods_since_failure_;
  reason_ = reason_after(period, is_rising);
  if (reason_ == SocketReason::trial) change_to(std::min(kGrowth * settled_, max_));
}

SocketReason SocketCount::reason_after(const Period& period, bool is_rising) const {
  using enum SocketReason;
  if (settled_ == max_) return maximum;
  if (is_rising) return speeding_up;
  if (!may_try_again()) return no_gain;
  if (period.samples_with_waiting_data < kMinWaitingShare * period.samples) return little_data;
  return period.relative_round_trips < kFullLinkRoundTrip * period.samples ? trial : full_link;
}

// One period can be slow by chance, as when BBR drains its queue. A trial must beat the best.
double SocketCount::settled_bytes_per_s() const { return std::ranges::max(recent_bytes_per_s_); }

// BBR keeps the round trip short on a full link too, so only a failed trial shows that it is full.
bool SocketCount::may_try_again() const {
  if (periods_since_failure_ < pause_) return false;
  return full_link_bytes_per_s_ == 0 || periods_since_failure_ >= kMaxPause ||
         settled_bytes_per_s() < kWorseLink * full_link_bytes_per_s_;
}

void SocketCount::change_to(unsigned count) {
  wanted_ = count;
  is_warm_ = false;
  trial_periods_ = 0;
}

}  // namespace gradwire::transport
