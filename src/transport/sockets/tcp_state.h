// What the kernel has measured on the sending side of a socket.
#pragma once

#include <cstddef>

namespace gradwire::transport {

/// The link counts as full once the average round trip is this many times the shortest one.
inline constexpr double kFullLinkRoundTrip = 1.35;

/// Unknown values are zero.
struct TcpState {
  double min_round_trip_s = 0;
  double round_trip_s = 0;              ///< smoothed; includes the time spent in queues
  double bytes_per_s = 0;               ///< the latest delivery rate
  bool is_application_limited = false;  ///< that rate would have been higher with more data
  bool is_in_slow_start = false;        ///< TCP is still doubling its window
  std::size_t window_bytes = 0;         ///< This is the congestion window.
  std::size_t send_buffer_bytes = 0;    ///< known only while the socket holds any bytes
  std::size_t unsent_bytes = 0;
  std::size_t unacknowledged_bytes = 0;  ///< includes the unsent ones
  std::size_t device_queue_bytes = 0;    ///< that TCP has sent, but that have not left this host
  unsigned unanswered = 0;               ///< retransmissions and probes that TCP has sent in vain
  double silent_s = 0;                   ///< since the last acknowledgment
  /// The total time for which the socket has held bytes, except behind the receiver's closed
  /// window. It grows in ticks of up to 10 ms.
  double busy_s = 0;
};

}  // namespace gradwire::transport
