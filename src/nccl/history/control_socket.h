// The notices between the two ends of a history: docs/spec/history.md, section 3.
#pragma once

#include <array>

#include "transport/socket.h"

namespace gradwire::nccl::history {

struct Notice {
  enum class Kind : std::uint32_t {
    keep = 1,
    drop = 2,
    release = 3,
    lost = 4,
    hello = 5,
    acknowledge = 6,
    request = 7,
    resend = 8,
    forecast = 9,
  };
  Kind kind = Kind::keep;
  std::uint32_t number = 0;
  std::uint64_t value = 0;
};

/// It never blocks. After any fault it is closed, and discards what is sent.
class ControlSocket {
 public:
  ControlSocket() = default;
  explicit ControlSocket(transport::Socket socket) : socket_(std::move(socket)) {}

  bool is_open() const noexcept { return socket_.is_open(); }
  void close() { *this = {}; }
  double round_trip_s() const { return socket_.state().min_round_trip_s; }

  /// Only `resend` has a body. Nothing is written before flush().
  void send(const Notice& notice, ByteSpan body = {});
  /// Returns whether the socket has taken everything.
  bool flush();

  std::optional<Notice> receive();
  /// Returns the body of the notice that was just received.
  Bytes take_body() { return std::exchange(body_, {}); }

 private:
  /// Continues to read into `out`, and returns whether it is full.
  bool fill(std::span<std::uint8_t> out);

  transport::Socket socket_;
  Bytes unsent_;
  std::array<std::uint8_t, 24> header_{};
  std::optional<Notice> incoming_;  ///< whose body is being read
  Bytes body_;
  std::size_t received_ = 0;
};

}  // namespace gradwire::nccl::history
