#include "transport/policy/lone_messages.h"

#include <algorithm>

#include "transport/options.h"

namespace gradwire::transport {
namespace {

/// Small messages that follow larger ones within so many bytes hardly affect the job's time.
constexpr std::size_t kBulkMemoryBytes = std::size_t{1} << 20U;
/// The wait of a small message counts this much, and that of one of up to twice its size more.
constexpr double kSmallWeight = 1.0 / 16;
constexpr double kMediumWeight = 1.0 / 8;
/// Round trips vary by twice their minimum without any queue, but seldom by more than this.
constexpr double kMaxJitterSeconds = 6e-4;

}  // namespace

void LoneMessages::on_send(std::size_t bytes, std::size_t waiting_bytes) {
  bytes_until_lone_ -= std::min(bytes_until_lone_, bytes);
  if (waiting_bytes > 2 * kSmallBytes) bytes_until_lone_ = kBulkMemoryBytes;
}

double LoneMessages::discount(double wait, const TcpState& state, std::size_t waiting_bytes) const {
  // A message that exceeds TCP's window needs further round trips.
  const bool is_long = state.min_round_trip_s >= kLongRoundTripSeconds;
  const bool is_held_by_window = is_long && state.is_in_slow_start && !state.is_application_limited;
  if (!prevail() || state.round_trip_s == 0 || is_held_by_window || state.unsent_bytes > 0)
    return wait;
  const double jitter_s = std::min(2 * state.min_round_trip_s, kMaxJitterSeconds);
  const double queued_s = std::max(state.round_trip_s - state.min_round_trip_s - jitter_s, 0.0);
  const double weight = waiting_bytes <= kSmallBytes ? kSmallWeight : kMediumWeight;
  return std::min(wait, weight * queued_s / std::max(static_cast<double>(waiting_bytes), 1.0));
}

}  // namespace gradwire::transport
