#include "congestion.h"

#include <algorithm>

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

/// These are Linux's ten segments, and the least of its time-outs for a retransmission.
constexpr std::size_t kInitialWindow = 14'480;
constexpr Time kMinRestartTime = 200ms;
constexpr std::size_t kMaxGreetingBytes = 1024;

std::size_t max_window(const Path& path) {
  const double bytes = path.bytes_per_s * in_seconds(path.round_trip + queue_time(path));
  return std::max(static_cast<std::size_t>(bytes), 2 * packet_bytes(path));
}

}  // namespace

Time handshake_wait_of(const Seed& seed) { return seed.number() % 5 == 4 ? 200ms : 0ms; }

Time transfer_time(const Path& path, std::size_t bytes) {
  return from_seconds(static_cast<double>(bytes) / path.bytes_per_s);
}

std::size_t packet_bytes(const Path& path) {
  return std::clamp<std::size_t>(static_cast<std::size_t>(path.bytes_per_s / 1000), 16384, 65536);
}

Time queue_time(const Path& path) { return std::max<Time>(2ms, path.round_trip / 2); }

Congestion::Congestion(const Path& path)
    : path_(path),
      window_(kInitialWindow),
      max_window_(max_window(path)),
      slow_start_threshold_(max_window_) {
  measured_.min_round_trip_s = in_seconds(path.round_trip + path.handshake_wait);
  measured_.round_trip_s = in_seconds(path.round_trip);
}

void Congestion::change_path(const Path& path) {
  const bool is_in_slow_start = window_ < slow_start_threshold_;
  path_ = path;
  max_window_ = max_window(path);
  window_ = std::min(window_, max_window_);
  slow_start_threshold_ = is_in_slow_start ? max_window_ : window_;
}

void Congestion::resume(std::size_t transmitted, Time now) {
  if (transmitted == delivered_) {
    const Time restart_time = kMinRestartTime + path_.round_trip;
    for (Time idle = now - last_send_; idle > restart_time; idle -= restart_time)
      window_ = std::max(window_ / 2, kInitialWindow);
  }
  if (transmitted - delivered_ < window_) limited_until_ = transmitted + 1;
}

Congestion::Stamp Congestion::send(std::size_t end, Time now) {
  if (sent_ == delivered_) {
    flight_start_ = now;
    last_delivery_ = now;
  }
  sent_ = end;
  last_send_ = now;
  if (2 * (sent_ - delivered_) > window_) grows_until_ = sent_;
  return {
      .sent = now,
      .flight_start = flight_start_,
      .last_delivery = last_delivery_,
      .delivered = delivered_,
      .is_application_limited = delivered_ < limited_until_,
  };
}

void Congestion::acknowledge(const Stamp& stamp, std::size_t end, Time now) {
  if (end <= grows_until_) window_ = std::min(window_ + end - delivered_, max_window_);
  const bool is_new_minimum = in_seconds(path_.round_trip) <= measured_.min_round_trip_s ||
                              now - min_round_trip_seen_ > path_.min_round_trip_lifetime;
  if (end > kMaxGreetingBytes && is_new_minimum) {
    measured_.min_round_trip_s = in_seconds(path_.round_trip);
    min_round_trip_seen_ = now;
  }
  delivered_ = end;
  last_delivery_ = now;
  flight_start_ = stamp.sent;
  measured_.round_trip_s += (in_seconds(now - stamp.sent) - measured_.round_trip_s) / 8;
  // A sample that the application has limited replaces only a lower one.
  const Time interval = std::max(stamp.sent - stamp.flight_start, now - stamp.last_delivery);
  const double rate = static_cast<double>(end - stamp.delivered) / in_seconds(interval);
  if (stamp.is_application_limited && rate < measured_.bytes_per_s) return;
  measured_.bytes_per_s = rate;
  measured_.is_application_limited = stamp.is_application_limited;
}

transport::TcpState Congestion::state() const {
  transport::TcpState state = measured_;
  state.is_in_slow_start = window_ < slow_start_threshold_;
  return state;
}

}  // namespace gradwire::simulator
