// Lets a thread sleep until one of many sockets is ready, or until another thread wakes it.
#pragma once

#include <poll.h>
#include <vector>

#include "transport/sockets/socket.h"

namespace gradwire::transport {

class Poller {
 public:
  /// Throws Error(io) if the process has no descriptor left.
  Poller();
  ~Poller();
  Poller(const Poller&) = delete;
  Poller& operator=(const Poller&) = delete;
  Poller(Poller&&) = delete;
  Poller& operator=(Poller&&) = delete;

  /// Forgets the watched sockets and the deadline.
  void clear();
  void watch(const Socket& socket, Socket::Direction direction);
  /// Ends the next wait() by this time at the latest.
  void wake_by(Clock::time_point deadline) { deadline_ = std::min(deadline_, deadline); }
  void wait();

  /// The number of watch() calls since clear(), which identifies the next one.
  std::size_t position() const noexcept { return watched_.size(); }
  /// Whether wait() found one of the sockets between these positions ready or failed.
  bool is_ready(std::size_t begin, std::size_t end) const;

  /// Ends the current or the next wait(). Any thread may call it.
  void wake() const noexcept;

 private:
  std::array<int, 2> pipe_{-1, -1};
  std::vector<pollfd> watched_;
  std::vector<std::size_t> buffered_;  ///< positions that are ready although poll() cannot tell
  Clock::time_point deadline_;
};

}  // namespace gradwire::transport
