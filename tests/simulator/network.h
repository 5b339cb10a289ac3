// Simulated TCP between two processes, with Linux's buffers, flow control and resets.
#pragma once

#include <queue>

#include "base/bytes.h"
#include "scheduler.h"
#include "transport/tcp_state.h"

namespace gradwire::simulator {

/// The functions that stand for system calls return a negative errno value if they fail.
class Network {
 public:
  static constexpr int kFirstDescriptor = 1000;

  Network(Seed& seed, Scheduler& scheduler);

  int open();
  /// Returns the socket's port, which also serves as its address.
  int listen(int descriptor);
  int connect(int descriptor, int port);
  int accept(int descriptor);
  std::ptrdiff_t write(int descriptor, std::span<const ByteSpan> parts);
  std::ptrdiff_t read(int descriptor, std::span<const std::span<std::uint8_t>> parts);
  void close(int descriptor);
  bool is_readable(int descriptor);
  bool is_writable(int descriptor);
  int error(int descriptor);
  /// 0 removes the limit.
  void limit_unsent(int descriptor, std::size_t bytes);
  transport::TcpState state(int descriptor);

  /// What the two kernels hold for one socket whose receiver does not read.
  std::size_t capacity() const { return send_buffer_ + receive_buffer_; }
  std::size_t send_buffer() const { return send_buffer_; }
  Time round_trip() const { return 2 * delay_; }

  /// Closes all sockets of a process, and lets it open no further ones.
  void kill(int process);
  /// Resets one socket of the connection to this port. Returns false if it has none of that kind.
  bool reset_one(int port, bool is_control);
  /// Sleeps until the state of one of the calling process's sockets changes, or until the deadline.
  void await_change(Time deadline);
  /// Counts the calls that have changed any socket.
  std::uint64_t changes() const { return changes_; }

 private:
  struct Packet {
    std::size_t end;
    Time arrival;
  };
  /// One end of a connection, with the bytes that it sends. Positions count from their start.
  struct Socket {
    int process = 0;
    int port = 0;  ///< that it listens on or has dialed
    Socket* peer = nullptr;
    std::deque<int> backlog;
    bool is_listening = false, is_closed = false;
    Time connect_time = kNever;  ///< when it learns the outcome of its handshake
    Time end_time = kNever;      ///< when the end of its stream reaches the peer
    Time reset_time = kNever;
    std::size_t unsent_limit = 0;
    Bytes bytes;
    std::vector<Packet> packets;
    std::size_t transmitted = 0, consumed = 0;
  };

  Socket& at(int descriptor) { return sockets_.at(descriptor - kFirstDescriptor); }
  bool is_reset(const Socket& socket) const { return socket.reset_time <= scheduler_->now(); }
  /// Returns how many of the socket's bytes had reached its peer by then.
  static std::size_t arrived(const Socket& socket, Time time);
  std::size_t unacknowledged(const Socket& socket) const;
  std::size_t free_space(const Socket& socket) const;
  void transmit(Socket& socket);
  void close(Socket& socket);
  void reset(Socket& socket);
  void announce(int process, Time time);

  Seed* seed_;
  Scheduler* scheduler_;
  std::size_t send_buffer_, receive_buffer_, partial_interval_, loss_interval_;
  Time delay_;
  double bytes_per_s_;
  std::deque<Socket> sockets_;
  PerProcess<Time> link_busy_until_{};
  PerProcess<bool> is_dead_{};
  PerProcess<std::priority_queue<Time, std::vector<Time>, std::greater<>>> announced_;
  std::uint64_t changes_ = 0;
};

}  // namespace gradwire::simulator
