// The settings of a process's connections. Peers must agree on `version` and on whether
// they use TLS.
#pragma once

#include <chrono>
#include <cstdint>
#include <memory>
#include <string>

namespace gradwire::transport {

inline constexpr unsigned kMaxSockets = 128;

/// TCP's window can only limit a path whose round trip takes at least this long.
inline constexpr double kLongRoundTripSeconds = 1e-3;

class ReverseSockets;
class TlsContext;

enum class Compression : std::uint8_t { automatic, always, never, max };

/// Returns the release and a hash of the protocols' source, which tells development builds apart.
std::string build_version();

struct Options {
  /// A connection that carries large messages uses between `min_sockets` and `max_sockets`.
  unsigned min_sockets = 1;
  unsigned max_sockets = 16;
  /// On a long path, it paces all sockets after this many.
  unsigned unpaced_sockets = 1;
  /// It keeps to one socket until it has carried a message of this size.
  std::size_t min_striped_bytes = std::size_t{32} << 10U;
  /// The threads that code and move pieces, including the one that calls progress().
  unsigned threads = 1;
  /// True lets the further threads work only on cores that nothing else uses.
  bool needs_spare_cores = false;
  /// This many of them may work for each busy connection even if no core is spare.
  unsigned threads_per_connection = 0;
  /// progress() leaves large messages to the further threads where cores are idle. Tests set this
  /// to make it do so with all messages and on any machine.
  bool always_hands_over = false;
  Compression compression = Compression::automatic;
  /// A connection fails once the peer's host has been silent for longer than this.
  std::chrono::seconds timeout{300};
  /// This is below the 30 s after which the most impatient NATs forget a connection.
  std::chrono::seconds keep_alive{25};
  /// How often a request to connect is repeated if it was refused, or has not reached the host.
  /// Each pause is one `retry_step` longer than the last. By default a refusal means that the peer
  /// is gone, and an outage may last the quarter of an hour that an open connection survives.
  unsigned retries_if_refused = 4;
  unsigned retries_if_unreachable = 140;
  std::chrono::milliseconds retry_step{100};
  /// The kernel's buffers for each socket. With 0 it sizes them itself.
  int send_buffer_bytes = 0;
  int receive_buffer_bytes = 0;
  /// Tells a listener that serves many senders which one a socket belongs to.
  std::uint32_t sender_id = 0;
  /// The number on the wire of the first message, at both ends. Tests start just before it wraps.
  std::uint32_t first_message = 0;
  /// If set, a sender gets its sockets from here instead of connecting.
  std::shared_ptr<ReverseSockets> reverse_sockets = nullptr;
  std::shared_ptr<const TlsContext> tls = nullptr;  ///< null for plain text
  std::string version = build_version();
};

}  // namespace gradwire::transport
