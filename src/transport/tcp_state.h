// What the kernel has measured on the sending side of a socket.
#pragma once

#include <cstddef>

namespace gradwire::transport {

/// Unknown values are zero.
struct TcpState {
  double min_round_trip_s = 0;
  double round_trip_s = 0;              ///< smoothed; includes the time spent in queues
  double bytes_per_s = 0;               ///< the latest delivery rate
  bool is_application_limited = false;  ///< that rate would have been higher with more data
  std::size_t unsent_bytes = 0;
  std::size_t unacknowledged_bytes = 0;  ///< includes the unsent ones
  std::size_t device_queue_bytes = 0;    ///< that TCP has sent, but that have not left this host
  unsigned unanswered = 0;               ///< retransmissions and probes that TCP has sent in vain
  double silent_s = 0;                   ///< since the last acknowledgment
};

}  // namespace gradwire::transport
