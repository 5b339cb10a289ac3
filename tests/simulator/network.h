// Simulated TCP between two processes, with Linux's buffers, flow control, slow start and resets.
#pragma once

#include <map>
#include <queue>

#include "base/bytes.h"
#include "busy_timer.h"
#include "congestion.h"
#include "scheduler.h"
#include "transport/sockets/tcp_state.h"

namespace gradwire::simulator {

/// The functions that stand for system calls return a negative errno value if they fail.
class Network {
 public:
  static constexpr int kFirstDescriptor = 1000;

  struct Settings {
    Path path;
    std::size_t send_buffer = 0;
    std::size_t receive_buffer = 0;
    /// One call in this many moves only a part of what it could. With 0, none does.
    std::size_t partial_interval = 0;
    /// One packet in this many is lost and sent again. With 0, none is.
    std::size_t loss_interval = 0;
  };

  Network(Seed& seed, Scheduler& scheduler, const Settings& settings)
      : seed_(&seed), scheduler_(&scheduler), settings_(settings) {}

  int open();
  /// Returns the socket's port, which also serves as its address.
  int listen(int descriptor);
  int connect(int descriptor, int port);
  int accept(int descriptor);
  std::ptrdiff_t write(int descriptor, std::span<const ByteSpan> parts);
  std::ptrdiff_t read(int descriptor, std::span<const std::span<std::uint8_t>> parts);
  /// These two move bytes without a content, and return how many. A socket has either kind alone.
  std::size_t write_blank(int descriptor, std::size_t bytes);
  std::size_t read_blank(int descriptor, std::size_t bytes);
  void close(int descriptor);
  bool is_readable(int descriptor);
  bool is_writable(int descriptor);
  int error(int descriptor);
  /// 0 removes the limit.
  void limit_unsent(int descriptor, std::size_t bytes);
  transport::TcpState state(int descriptor);
  BusyTimer::Totals busy_times(int descriptor) {
    return at(descriptor).timer.totals(scheduler_->now());
  }

  const Settings& settings() const { return settings_; }

  /// Packets that are under way keep their times.
  void change_path(const Path& path);
  /// Closes all sockets of a process, and lets it open no further ones.
  void kill(int process);
  /// Resets one socket of the connection to this port. Returns false if it has none of that kind.
  bool reset_one(int port, bool is_control);
  /// Returns the bytes that each socket has written to this port, and that have not been read.
  std::vector<std::size_t> unread_bytes(int port) const;
  /// Sleeps until the state of one of the calling process's sockets changes, or until the deadline.
  void await_change(Time deadline);
  /// Counts the calls that have changed any socket.
  std::uint64_t changes() const { return changes_; }

 private:
  struct Packet {
    std::size_t end = 0;
    Time arrival{};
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
    bool is_control = false;
    Bytes bytes;  ///< the last of those that were written, including all unread ones
    std::vector<Packet> packets;
    std::size_t written = 0, transmitted = 0, acknowledged = 0, consumed = 0;
    Time last_acknowledgment{};
    Congestion congestion;
    BusyTimer timer;
  };
  struct Acknowledgment {
    Socket* socket = nullptr;
    std::size_t end = 0;
    Congestion::Stamp stamp;
  };

  /// Every call starts here, so it sees the acknowledgments that have arrived meanwhile.
  Socket& at(int descriptor);
  void take_acknowledgments();
  Time delay() const { return settings_.path.round_trip / 2; }
  bool is_reset(const Socket& socket) const { return socket.reset_time <= scheduler_->now(); }
  /// Returns how many of the socket's bytes had reached its peer by then.
  static std::size_t arrived(const Socket& socket, Time time);
  static std::size_t unacknowledged(const Socket& socket) {
    return socket.written - socket.acknowledged;
  }
  std::size_t free_space(const Socket& socket) const;
  void append(Socket& socket, std::size_t bytes);
  void transmit(Socket& socket, Time now);
  void close(Socket& socket);
  void reset(Socket& socket);
  void announce(int process, Time time);

  Seed* seed_;
  Scheduler* scheduler_;
  Settings settings_;
  std::deque<Socket> sockets_;
  std::multimap<Time, Acknowledgment> acknowledgments_;
  PerProcess<Time> link_busy_until_{};
  PerProcess<bool> is_dead_{};
  PerProcess<std::priority_queue<Time, std::vector<Time>, std::greater<>>> announced_;
  std::uint64_t changes_ = 0;
};

}  // namespace gradwire::simulator
