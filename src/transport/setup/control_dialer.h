// Keeps a sender's control socket open. It dials when the traffic is worth a socket, and again
// whenever that has failed.
#pragma once

#include "transport/codec.h"
#include "transport/connection/control_socket.h"
#include "transport/setup/handshake.h"
#include "transport/sockets/descriptor_allowance.h"

namespace gradwire::transport {

class ControlDialer {
 public:
  /// With `is_needed_at_once`, it does not wait for traffic.
  ControlDialer(const Endpoint& endpoint, Options options, bool is_needed_at_once);

  /// `sent_bytes` counts the connection's messages, and `other` is any of its sockets.
  void advance(std::uint64_t sent_bytes, const Socket& other);
  bool is_dialing() const noexcept { return dialer_.has_value(); }
  /// Returns why no reply can be expected. The first attempt is expected to succeed.
  Obstacle obstacle() const noexcept { return obstacle_; }
  std::optional<Reply> receive();
  /// Closes the socket for the job's sake, and returns how many descriptors that has freed.
  std::size_t give_way();

 private:
  Endpoint endpoint_;
  Options options_;
  DescriptorAllowance descriptor_;
  std::optional<Dialer> dialer_;
  ControlSocket socket_;
  Obstacle obstacle_ = Obstacle::little_traffic;
  /// Attempts are spaced by bytes of traffic.
  std::uint64_t next_attempt_, retry_interval_;
};

}  // namespace gradwire::transport
