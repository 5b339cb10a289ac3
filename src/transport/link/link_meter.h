// Measures the rate at which a connection's bytes are acknowledged while they wait for the link.
//
// The delivery rates of single sockets cannot be added: sockets take turns, so each measures a
// burst. Throughput over all time is no better, since it cannot tell a slow link from a slow CPU.
// So the meter divides all acknowledged bytes by only the time in which there was a backlog. A link
// that never has one counts as infinitely fast.
#pragma once

#include <cstddef>
#include <cstdint>

#include "transport/sockets/tcp_state.h"

namespace gradwire::transport {

/// The bytes of a socket that wait for the link, which excludes those that are crossing it.
std::size_t backlog_of(const TcpState& state);

/// The sums over a connection's sockets at one time.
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
};

void add_socket(LinkSample& sample, const TcpState& state);
double acknowledged_bytes(const LinkSample& sample);
bool has_backlog(const LinkSample& sample);

class LinkMeter {
 public:
  /// A sample is due this often while pieces are sent, and less often with many sockets.
  static double interval_s(std::size_t sockets);

  bool is_due(double time_s, std::size_t sockets) const {
    return time_s - last_.time_s >= interval_s(sockets);
  }
  void record(const LinkSample& sample, std::size_t sockets);

  /// Returns 0 if nothing is known.
  double bytes_per_s() const;
  /// Whether this host's queue may hold all that the link needs to stay busy until the next sample.
  bool may_be_full(std::uint64_t written_bytes) const;
  std::uint64_t sampled_bytes() const noexcept { return last_.written_bytes; }

 private:
  LinkSample last_;
  // These sums forget the past as more bytes are acknowledged.
  double acknowledged_bytes_ = 0;
  double backlog_s_ = 0;
};

}  // namespace gradwire::transport
