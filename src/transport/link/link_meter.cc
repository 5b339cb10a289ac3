#include "transport/link/link_meter.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "transport/options.h"

namespace gradwire::transport {
namespace {

constexpr double kMemoryBytes = 8e6, kMinMeasuredBytes = 5e5;
/// This much may be unacknowledged on an idle link, because acknowledgments are delayed.
constexpr std::size_t kIdleBacklogBytes = std::size_t{64} << 10U;
constexpr double kMinFullBytes = 4e5, kFullSeconds = 5e-3;
constexpr double kFastestBytesPerSecond = 1e11;
/// Linux withholds acknowledgments until the receiver reads, which a busy one does about so often.
constexpr double kAcknowledgmentDelaySeconds = 1.5e-3;

}  // namespace

std::size_t backlog_of(const TcpState& state) {
  const auto crossing = static_cast<std::size_t>(state.bytes_per_s * state.min_round_trip_s);
  std::size_t bytes = state.unacknowledged_bytes - std::min(state.unacknowledged_bytes, crossing);
  // Only a long round trip shows that the bytes which have left this host wait in a router.
  if (state.round_trip_s < kAcknowledgmentDelaySeconds)
    bytes = std::min(bytes, state.unsent_bytes + state.device_queue_bytes);
  return std::max(state.unsent_bytes, bytes);
}

void add_socket(LinkSample& sample, const TcpState& state) {
  sample.unacknowledged_bytes += state.unacknowledged_bytes;
  sample.backlog_bytes += backlog_of(state);
  sample.device_queue_bytes += state.device_queue_bytes;
  sample.socket_bytes_per_s = std::max(sample.socket_bytes_per_s, state.bytes_per_s);
  sample.max_bytes_per_s +=
      state.is_application_limited ? std::numeric_limits<double>::infinity() : state.bytes_per_s;
  // On a long path, fewer bytes also need fewer round trips.
  const bool is_long = state.min_round_trip_s >= kLongRoundTripSeconds;
  sample.delay_s =
      std::max(sample.delay_s, state.round_trip_s - (is_long ? 0 : state.min_round_trip_s));
  sample.round_trip_s = std::max(sample.round_trip_s, state.round_trip_s);
  sample.send_buffer_bytes = std::max(sample.send_buffer_bytes, state.send_buffer_bytes);
  sample.is_link_full |=
      !state.is_in_slow_start || state.round_trip_s >= kFullLinkRoundTrip * state.min_round_trip_s;
}

double acknowledged_bytes(const LinkSample& sample) {
  return static_cast<double>(sample.written_bytes) -
         static_cast<double>(sample.unacknowledged_bytes);
}

bool has_backlog(const LinkSample& sample) { return sample.backlog_bytes > kIdleBacklogBytes; }

double LinkMeter::interval_s(std::size_t sockets) {
  return 5e-4 + 5e-5 * static_cast<double>(sockets);
}

void LinkMeter::record(const LinkSample& sample, std::size_t sockets) {
  const double bytes = std::max(acknowledged_bytes(sample) - acknowledged_bytes(last_), 0.0);
  const double seconds = sample.time_s - last_.time_s;
  last_ = sample;
  const double weight = std::exp(-bytes / kMemoryBytes);
  acknowledged_bytes_ *= weight;
  backlog_s_ *= weight;
  // After a pause it is unknown when the backlog ended. One that has not moved was waiting for a
  // late receiver, and not for the link.
  if (seconds > 2 * interval_s(sockets) && (!has_backlog(sample) || bytes == 0)) return;
  acknowledged_bytes_ += bytes;
  if (has_backlog(sample)) backlog_s_ += seconds;
}

double LinkMeter::bytes_per_s() const {
  if (acknowledged_bytes_ < kMinMeasuredBytes) return last_.socket_bytes_per_s;
  return acknowledged_bytes_ / std::max(backlog_s_, acknowledged_bytes_ / kFastestBytesPerSecond);
}

bool LinkMeter::may_be_full(std::uint64_t written_bytes) const {
  const auto queued =
      static_cast<double>(last_.device_queue_bytes + written_bytes - last_.written_bytes);
  const double rate = acknowledged_bytes_ < kMinMeasuredBytes ? 0 : bytes_per_s();
  return queued > std::max(kMinFullBytes, kFullSeconds * rate);
}

}  // namespace gradwire::transport
