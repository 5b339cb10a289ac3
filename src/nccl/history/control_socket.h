// The notices between the two ends of a history: docs/spec/history.md, section 3.
#pragma once

#include <array>

#include "transport/socket.h"

namespace gradwire::nccl::history {

struct Notice {
  enum class Kind : std::uint32_t { keep = 1, drop = 2, release = 3 };
  Kind kind = Kind::keep;
  std::uint32_t segment = 0;
  std::uint64_t messages = 0;
};

/// It never blocks or throws. After any fault it is closed, and discards what is sent.
class ControlSocket {
 public:
  ControlSocket() = default;
  explicit ControlSocket(transport::Socket socket) : socket_(std::move(socket)) {}

  bool is_open() const noexcept { return socket_.is_open(); }
  void send(const Notice& notice);
  /// Also writes the notices for which the socket had no space.
  std::optional<Notice> receive();

 private:
  void flush();

  transport::Socket socket_;
  Bytes unsent_;
  std::array<std::uint8_t, 24> incoming_{};
  std::size_t received_ = 0;
};

}  // namespace gradwire::nccl::history
