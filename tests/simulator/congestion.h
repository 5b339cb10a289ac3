// One socket's congestion window, and what Linux would measure on it.
//
// The window starts small, doubles in every round trip in which it is full, and starts again after
// a pause. It stops growing once it alone would fill the path and its queue, so no packet is
// dropped and two runs of a program meet the same network.
#pragma once

#include "seed.h"
#include "transport/sockets/tcp_state.h"

namespace gradwire::simulator {

/// Both directions have this rate, which all sockets share.
struct Path {
  double bytes_per_s = 1;
  Time round_trip{};
  /// TCP's shortest round trip includes this time until the socket has delivered more than a
  /// greeting, as if it had opened while other connections filled the link.
  Time handshake_wait{};
  /// TCP forgets its shortest round trip after this time. It is Linux's tcp_min_rtt_wlen.
  Time min_round_trip_lifetime = std::chrono::minutes(5);
};

/// In a fifth of the seeds, connections open on a busy link. It draws no random number.
Time handshake_wait_of(const Seed& seed);

Time transfer_time(const Path& path, std::size_t bytes);
/// TCP hands about a millisecond of data to the device at once.
std::size_t packet_bytes(const Path& path);
/// The longest time for which one socket's packets wait at the bottleneck.
Time queue_time(const Path& path);

class Congestion {
 public:
  /// The state at the time when a packet was sent.
  struct Stamp {
    Time sent{};
    Time flight_start{};  ///< when the last acknowledged packet had been sent
    Time last_delivery{};
    std::size_t delivered = 0;
    bool is_application_limited = false;
  };

  Congestion() = default;
  explicit Congestion(const Path& path);

  /// The window then grows or shrinks to fit the new path, but slow start does not begin again.
  void change_path(const Path& path);

  std::size_t window() const { return window_; }
  /// The socket had run out of data after `transmitted` bytes, and gets more now.
  void resume(std::size_t transmitted, Time now);
  /// `end` is the position after the packet.
  Stamp send(std::size_t end, Time now);
  void acknowledge(const Stamp& stamp, std::size_t end, Time now);
  /// Leaves the sizes of the socket's queues at zero.
  transport::TcpState state() const;

 private:
  Path path_;
  std::size_t window_ = 0;
  std::size_t max_window_ = 0;
  std::size_t slow_start_threshold_ = 0;
  std::size_t sent_ = 0;
  std::size_t delivered_ = 0;
  std::size_t grows_until_ = 0;    ///< The packets up to here have filled half of the window.
  std::size_t limited_until_ = 0;  ///< Samples are limited by the application until here.
  Time last_send_{};
  Time flight_start_{};
  Time last_delivery_{};
  Time min_round_trip_seen_{};
  transport::TcpState measured_;
};

}  // namespace gradwire::simulator
