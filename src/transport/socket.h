// A non-blocking TCP socket. This is the only part of the transport that makes socket calls.
#pragma once

#include <chrono>
#include <optional>
#include <span>
#include <string>
#include <utility>

#include "base/bytes.h"
#include "transport/address.h"

namespace gradwire::transport {

using Clock = std::chrono::steady_clock;

/// The outcome of a read or write that may have moved only part of the bytes, or none.
struct IoResult {
  static constexpr int kEndOfStream = -1;
  std::size_t bytes = 0;
  int error = 0;  ///< 0, kEndOfStream or an errno value
};

/// Describes IoResult::error in words that can follow the name of the peer.
std::string describe_failure(int error);

/// What the kernel has measured on the sending side of a socket. Unknown values are zero.
struct TcpState {
  double min_round_trip_s = 0;
  double round_trip_s = 0;  ///< smoothed; includes the time spent in queues
  double bytes_per_s = 0;   ///< the latest delivery rate
  std::size_t unsent_bytes = 0;
  std::size_t unacknowledged_bytes = 0;  ///< includes the unsent ones
  double unanswered_s = 0;  ///< since the last acknowledgment, if TCP is waiting for one
};

class Socket {
 public:
  Socket() = default;
  /// Ends the stream also if a forked process still holds a copy of the descriptor.
  ~Socket();
  Socket(Socket&& other) noexcept : descriptor_(std::exchange(other.descriptor_, -1)) {}
  Socket& operator=(Socket&& other) noexcept;
  Socket(const Socket&) = delete;
  Socket& operator=(const Socket&) = delete;

  /// Throws Error(io) if the address cannot be bound. Port 0 selects a free port.
  static Socket listen(const Address& local);
  /// Creates a socket for connect(). Throws Error(io) if the process has no descriptor left.
  static Socket create(bool is_ipv6);

  /// Starts or continues to connect. Returns 0 once connected, EINPROGRESS, or another errno value.
  int connect(const Address& remote) const;
  /// Returns a waiting connection and its origin. Throws Error(io) if resources are exhausted.
  std::optional<std::pair<Socket, Address>> accept() const;

  IoResult read(std::span<std::uint8_t> out) const;
  /// Writes `head` and `body` as one sequence.
  IoResult write(ByteSpan head, ByteSpan body = {}) const;
  /// Makes the peer's reads and writes fail. Other threads may be using the socket meanwhile.
  void shut_down() const noexcept;

  /// Turns off Nagle's algorithm, and fails the socket once the peer's host has not answered
  /// keep-alive probes for about `timeout`. A peer that is merely busy still answers them.
  void configure(std::chrono::seconds timeout) const;
  /// Makes the socket count as full while this many bytes have not been transmitted.
  void limit_unsent(std::size_t bytes) const;
  /// Makes TCP spread each window over the round trip, instead of sending it in one burst.
  void enable_pacing() const;

  /// Whether the process has used half of the descriptors that it may open. Optional sockets must
  /// leave the rest to the job.
  bool are_descriptors_scarce() const;

  Address local_address() const;
  TcpState state() const;
  bool is_open() const noexcept { return descriptor_ >= 0; }

  enum class Direction : std::uint8_t { read, write };
  /// Returns a bit for each of at most 64 sockets that is ready or has failed. Null entries are
  /// skipped. It never waits.
  static std::uint64_t ready(std::span<const Socket* const> sockets, Direction direction);

 private:
  explicit Socket(int descriptor) : descriptor_(descriptor) {}
  void set_option(int level, int name, int value) const;

  int descriptor_ = -1;
};

}  // namespace gradwire::transport
