// The socket on which a receiver replies to its sender: docs/spec/history.md, section 3.
#pragma once

#include <array>

#include "transport/sockets/socket.h"

namespace gradwire::transport {

struct Reply {
  enum class Kind : std::uint32_t { done = 1, again = 2, lost = 3 };
  /// A number of `done` up to this one counts the threads of a receiver that cannot keep up. A
  /// larger one is ArrivalMeter::picoseconds_per_byte().
  static constexpr std::uint32_t kMaxThreads = 1000;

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
