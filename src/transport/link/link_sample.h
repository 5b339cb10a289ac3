// What the kernel says about all sockets of a sender at one time.
#pragma once

#include <cstddef>
#include <cstdint>

#include "transport/sockets/tcp_state.h"

namespace gradwire::transport {

/// The bytes of a socket that wait for the link, which excludes those that are crossing it.
std::size_t backlog_of(const TcpState& state);

struct LinkSample {
  double time_s = 0;
  std::uint64_t written_bytes = 0;
  std::size_t unacknowledged_bytes = 0;
  std::size_t backlog_bytes = 0;  ///< those of them that are not crossing the link yet
  std::size_t device_queue_bytes = 0;
  /// The fastest socket's delivery rate, which serves for traffic too sparse to be measured.
  double socket_bytes_per_s = 0;
  /// The sum of the delivery rates. It is infinite if a socket had too little data to measure one.
  double max_bytes_per_s = 0;
  /// The longest time that a socket's packets spend in queues, or on a long path in transit.
  double delay_s = 0;
  double round_trip_s = 0;            ///< the longest, including the time in queues
  std::size_t send_buffer_bytes = 0;  ///< the largest, or 0 if no socket holds any bytes
  /// A socket has met the limit of the link, so its rate will not grow by itself.
  bool is_link_full = false;
  std::size_t sockets = 0;
  /// The longest time for which one socket has been busy since the previous sample.
  double busy_s = 0;
  TcpState first_socket = TcpState();
};

void add_socket(LinkSample& sample, const TcpState& state);
double acknowledged_bytes(const LinkSample& sample);
bool has_backlog(const LinkSample& sample);

/// A sample is due this often while pieces are sent, and less often with many sockets.
double sampling_interval_s(std::size_t sockets);

}  // namespace gradwire::transport
