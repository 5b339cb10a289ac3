#include "transport/link/link_estimate.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <utility>

#include "transport/options.h"

namespace gradwire::transport {
namespace {

/// The kernel repeats its last rate for as long as too little is sent to measure a new one.
constexpr double kBytesPerSample = 64e3;
/// The estimate doubles after this much waiting.
constexpr double kDoublingSeconds = 5;
/// Over a shorter time or by a smaller factor, acknowledgments may just have come in a batch.
constexpr double kMinDeliverySeconds = 2e-3;
constexpr double kRefutingFactor = 1.5;
/// This is several times what a token bucket usually holds.
constexpr double kWindowBytes = 2e6;
/// The kernel counts busy time in ticks, so a rate needs several of them, or very many bytes.
constexpr double kTickSeconds = 4e-3, kMinBusySeconds = 4 * kTickSeconds, kMaxBusyBytes = 16e6;
/// So many bytes between two samples have formed a backlog, even if neither sample has seen it.
constexpr double kBurstBytes = 5e5;
/// So many averages of several sockets tolerate one that is too high and one that is too low.
constexpr std::uint64_t kSufficientAverages = 3;
/// The host's queue is full once it holds this many bytes, and enough for this time.
constexpr double kMinFullBytes = 4e5, kFullSeconds = 5e-3;

/// A flow that is paced builds no queue, so TCP may never leave its slow start. On a short path,
/// its window has long stopped being the limit after a few megabytes.
bool has_met_limit(const LinkSample& sample) {
  const double round_trip_s = sample.first_socket.min_round_trip_s;
  const bool is_short = round_trip_s > 0 && round_trip_s < kLongRoundTripSeconds;
  return sample.is_link_full ||
         (is_short && has_backlog(sample) && acknowledged_bytes(sample) > 2 * kWindowBytes);
}

/// A busy receiver acknowledges many bytes at once, which can make TCP's delivery rate thirty times
/// too high. Returns that rate, unless both the throughput and the congestion window refute it.
/// The throughput alone would mistake a receiver that pauses for a slow link.
double plausible_rate(const LinkSample& sample, double throughput) {
  const TcpState& socket = sample.first_socket;
  if (socket.window_bytes == 0 || socket.round_trip_s == 0) return sample.max_bytes_per_s;
  const double limit =
      std::max(throughput, static_cast<double>(socket.window_bytes) / socket.round_trip_s);
  return sample.max_bytes_per_s > kRefutingFactor * limit ? limit : sample.max_bytes_per_s;
}

}  // namespace

void LinkEstimate::record(const LinkSample& sample) {
  on_round_trip(sample.first_socket.min_round_trip_s);
  if (sample.sockets > 1) {
    measure_several_sockets(sample);
  } else {
    measure_one_socket(sample);
  }
  latest_ = sample;
  if (sample.sockets > 1 && is_measured()) latest_.max_bytes_per_s = bytes_per_s_;
  unsampled_bytes_ = 0;
  if (sample.send_buffer_bytes > 0) send_buffer_bytes_ = sample.send_buffer_bytes;
}

// TCP forgets its minimum after five minutes, and so follows a route that has become longer. A
// queue that stands for so long counts too, because it delays every reply as much.
void LinkEstimate::on_round_trip(double seconds) noexcept {
  if (seconds > 0) round_trip_s_ = seconds;
}

void LinkEstimate::restart() noexcept {
  latest_ = {};
  round_trip_s_ = 0;
  unsampled_bytes_ = 0;
  acknowledged_bytes_ = 0;
  backlog_bytes_ = 0;
}

void LinkEstimate::measure_several_sockets(const LinkSample& sample) {
  const double bytes = acknowledged_bytes(sample) - acknowledged_bytes(latest_);
  if (!has_met_limit(sample) || (!has_backlog(sample) && bytes < kBurstBytes)) return;
  // After a burst has left, its socket stays busy until the last acknowledgment arrives.
  const double idle_s = has_backlog(sample) ? 0 : sample.first_socket.min_round_trip_s;
  busy_.bytes += bytes;
  busy_.seconds += std::max(sample.busy_s - idle_s, 0.0);
  if (busy_.seconds == 0) return;  // A sandbox may not report the time at all.
  if (busy_.bytes < (busy_.seconds < kMinBusySeconds ? kMaxBusyBytes : kBurstBytes)) return;
  const double rate = busy_.bytes / std::max(busy_.seconds, kTickSeconds);
  // So long an average is no burst, and references may leave no second one to confirm it.
  if (!is_measured()) add_rate(rate);
  // The first socket may have measured bursts before the others were open. Averages are so rare
  // that those rates would otherwise prevail for several steps of a small job.
  if (++averages_in_a_row_ == kSufficientAverages) keep_latest_rates(kSufficientAverages - 1);
  add_rate(rate);
  age_s_ = 0;
  busy_ = {};
}

void LinkEstimate::measure_one_socket(const LinkSample& sample) {
  const double delivered_bytes = acknowledged_bytes(sample) - acknowledged_bytes_;
  if (delivered_bytes < kBytesPerSample) return;
  acknowledged_bytes_ = acknowledged_bytes(sample);
  const double elapsed_s = sample.time_s - std::exchange(time_s_, sample.time_s);
  const bool was_always_busy =
      static_cast<double>(std::exchange(backlog_bytes_, sample.backlog_bytes)) > delivered_bytes;
  check_throughput(sample.time_s, delivered_bytes);
  if (!has_met_limit(sample)) return;
  // The kernel's rate includes the time in which a receiver has stopped reading. If the first
  // samples are of that kind, the bytes that have been delivered since show that they are too low.
  const bool is_refuted = is_measured() && samples_ < recent_.size() &&
                          elapsed_s >= kMinDeliverySeconds &&
                          delivered_bytes > kRefutingFactor * bytes_per_s_ * elapsed_s;
  double rate = is_refuted ? delivered_bytes / elapsed_s : sample.max_bytes_per_s;
  if (!std::isfinite(rate)) return;
  if (!is_refuted && was_always_busy && elapsed_s >= kMinDeliverySeconds)
    rate = plausible_rate(sample, delivered_bytes / elapsed_s);
  if (has_backlog(sample)) {
    ++backlog_samples_;
  } else if (backlog_samples_ >= recent_.size() && rate > bytes_per_s_) {
    return;
  }
  averages_in_a_row_ = 0;
  // The kernel repeats its rate until the link limits the socket again, or a burst is faster.
  if (std::exchange(last_socket_rate_, rate) != rate) age_s_ = 0;
  add_rate(rate);
}

void LinkEstimate::keep_latest_rates(std::size_t count) {
  for (std::size_t i = 0; i + count < recent_.size(); ++i)
    recent_.at((samples_ + i) % recent_.size()) = 0;
}

void LinkEstimate::add_rate(double bytes_per_s) {
  recent_.at(samples_++ % recent_.size()) = bytes_per_s;
  // The highest sample may be a burst that a token bucket has let through.
  auto sorted = recent_;
  std::ranges::sort(sorted, std::greater());
  bytes_per_s_ = sorted[1];
}

void LinkEstimate::check_throughput(double time_s, double delivered_bytes) {
  window_bytes_ += delivered_bytes;
  if (window_bytes_ < kWindowBytes) return;
  const double elapsed_s = time_s - std::exchange(window_start_s_, time_s);
  if (std::exchange(window_bytes_, 0) > kRefutingFactor * bytes_per_s_ * elapsed_s)
    backlog_samples_ = 0;
}

double LinkEstimate::seconds_per_byte() const {
  // The receiver reports only changes by more than a factor of two.
  const double seconds = std::max(is_measured() ? 1 / bytes_per_s_ : 0, arrival_s_per_byte_ / 2);
  return std::max(std::exp2(-age_s_ / kDoublingSeconds) * seconds, kMinSecondsPerByte);
}

bool LinkEstimate::may_be_full() const {
  const auto queued = static_cast<double>(latest_.device_queue_bytes + unsampled_bytes_);
  return queued > std::max(kMinFullBytes, kFullSeconds * bytes_per_s_);
}

}  // namespace gradwire::transport
