// The socket on which a receiver replies to its sender: docs/spec/history.md, section 3.
#pragma once

#include <array>

#include "transport/sockets/socket.h"

namespace gradwire::transport {

struct Reply {
  enum class Kind : std::uint32_t { done = 1, again = 2, lost = 3 };
  /// As the number of `done`, this says that pieces arrive faster than the receiver restores them.
  static constexpr std::uint32_t kOverloaded = 1;

  Kind kind = Kind::done;
  std::uint32_t number = 0;
  std::uint64_t value = 0;
};

/// It never blocks. After any fault it is closed, and discards what is sent.
class ControlSocket {
 public:
  ControlSocket() = default;
  explicit ControlSocket(Socket socket) : socket_(std::move(socket)) {}

  bool is_open() const noexcept { return socket_.is_open(); }

  /// Nothing is written before flush().
  void send(const Reply& reply);
  void flush();
  std::optional<Reply> receive();

 private:
  Socket socket_;
  Bytes unsent_;
  std::array<std::uint8_t, 24> incoming_{};
  std::size_t received_ = 0;
};

}  // namespace gradwire::transport
