#include "transport/link/link_sample.h"

#include <algorithm>
#include <limits>

#include "transport/options.h"

namespace gradwire::transport {
namespace {

/// This much may be unacknowledged on an idle link, because acknowledgments are delayed.
constexpr std::size_t kIdleBacklogBytes = std::size_t{64} << 10U;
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
  if (sample.sockets++ == 0) sample.first_socket = state;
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

double sampling_interval_s(std::size_t sockets) {
  return 5e-4 + 5e-5 * static_cast<double>(sockets);
}

}  // namespace gradwire::transport
