// Opens the sockets that carry a sender's pieces.
#pragma once

#include "transport/policy/socket_count.h"
#include "transport/setup/handshake.h"
#include "transport/sockets/descriptor_allowance.h"

namespace gradwire::transport {

class DataDialer {
 public:
  /// Starts to dial the first socket.
  DataDialer(const Endpoint& endpoint, Options options, bool announces_control_socket);

  /// Returns the first socket once it is open. Throws Error if it cannot be opened.
  std::optional<GreetedSocket> poll_first();
  /// Dials until there are as many sockets as `count` wants, and returns those that have opened.
  /// They are optional, so a failure only lowers the count. `other` is one of the `open` ones.
  std::vector<Socket> poll_further(SocketCount& count, std::size_t open, const Socket& other,
                                   SocketPurpose purpose);

  bool is_dialing() const noexcept { return !dialers_.empty(); }
  /// Adds what the attempts wait for. Returns whether one can go on at once.
  bool watch(Poller& poller) const;
  void stop() noexcept { dialers_.clear(); }

 private:
  Endpoint endpoint_;
  Options options_;
  std::vector<Dialer> dialers_;
};

}  // namespace gradwire::transport
