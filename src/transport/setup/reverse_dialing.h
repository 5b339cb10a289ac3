// Sockets for a sender that cannot connect to its receiver, as through a firewall or a NAT.
//
// The receiver dials instead. Its first socket carries only requests: for each byte that the sender
// writes to it, the receiver dials one more, on which the sender then sends as on any other.
#pragma once

#include <mutex>

#include "gradwire/error.h"
#include "transport/setup/handshake.h"

namespace gradwire::transport {

/// The sender's side. Any thread may use it.
class ReverseSockets {
 public:
  /// Takes a socket that the receiver has dialed.
  void add(GreetedSocket greeted);

  void request();
  bool has_socket();
  /// Returns a requested socket once it has arrived. Throws Error(transport) if none will.
  std::optional<GreetedSocket> take();

 private:
  void write_requests();

  std::mutex mutex_;
  GreetedSocket control_;
  std::size_t unwritten_requests_ = 0;
  std::deque<GreetedSocket> sockets_;
};

/// The receiver's side.
class ReverseDialer {
 public:
  ReverseDialer(const Endpoint& sender, Options options);

  /// Returns the next socket that the sender has asked for.
  std::optional<GreetedSocket> poll();
  void watch(Poller& poller) const;
  /// Returns why no further socket will come.
  std::optional<Error> failure() const { return dialers_.empty() ? failure_ : std::nullopt; }

 private:
  void read_requests();
  /// Also fails the requests that the sender is waiting for.
  void give_up(const Error& error);

  Endpoint sender_;
  std::unique_ptr<const Options> options_;  ///< The dialers point to them.
  GreetedSocket control_;
  std::vector<Dialer> dialers_;
  std::optional<Error> failure_;
};

}  // namespace gradwire::transport
