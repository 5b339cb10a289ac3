// The settings of a process's connections. Only `version` has to agree between peers.
#pragma once

#include <chrono>
#include <cstdint>
#include <string>

namespace gradwire::transport {

inline constexpr unsigned kMaxSockets = 64;

/// TCP's window can only limit a path whose round trip takes at least this long.
inline constexpr double kLongRoundTripSeconds = 1e-3;

enum class Compression : std::uint8_t { automatic, always, never };

struct Options {
  /// A connection that carries large messages uses between `min_sockets` and `max_sockets`.
  unsigned min_sockets = 1;
  unsigned max_sockets = 16;
  /// The threads that code and move pieces, including the one that calls progress().
  unsigned threads = 1;
  Compression compression = Compression::automatic;
  /// A connection fails once the peer's host has been silent for this long.
  std::chrono::seconds timeout{300};
  std::string version = GRADWIRE_VERSION;
};

}  // namespace gradwire::transport
