// TLS over a socket, for jobs whose Gloo uses it. The system's OpenSSL is loaded at first use, so
// that no other job needs it.
#pragma once

#include <functional>
#include <memory>

#include "transport/sockets/socket.h"
#include "transport/tcp.h"

struct ssl_ctx_st;
struct ssl_st;

namespace gradwire::transport {

/// A key, its certificate, and the authorities that must have signed each peer's certificate. As in
/// Gloo, host names are not checked.
class TlsContext {
 public:
  /// Throws Error(invalid_argument) for a file that cannot be used, and Error(unsupported) if
  /// OpenSSL is not installed.
  explicit TlsContext(const TlsFiles& files);

 private:
  friend class TlsStream;
  std::shared_ptr<ssl_ctx_st> context_;
};

/// One thread at a time may use it. The first reads and writes perform the handshake.
class TlsStream {
 public:
  /// These move encrypted bytes without blocking.
  struct Wire {
    std::function<IoResult(std::span<std::uint8_t>)> read;
    std::function<IoResult(ByteSpan)> write;
    int error = 0;  ///< of the latest call
  };

  TlsStream(const TlsContext& context, Wire wire, bool is_server);

  IoResult read(std::span<std::uint8_t> out);
  /// Bytes that were not taken must be offered again before any others.
  IoResult write(ByteSpan bytes);
  /// Whether decrypted bytes wait, of which the socket knows nothing.
  bool has_buffered_input() const;
  /// What the latest call has to wait for, if it was blocked. A handshake needs both directions.
  std::optional<Socket::Direction> blocked_on() const noexcept { return blocked_on_; }

 private:
  template <typename Call>
  IoResult repeat(std::size_t bytes, const Call& call);

  std::unique_ptr<Wire> wire_;
  std::shared_ptr<ssl_st> session_;
  std::optional<Socket::Direction> blocked_on_;
};

}  // namespace gradwire::transport
