// The TCP transport under the Python package: a group's connections, and a Multiplexer that runs
// over them. This header is not installed, and may change in any release.
#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "gradwire/multiplexer.h"

namespace gradwire {

/// Where a rank listens, and why.
struct InterfaceChoice {
  // NOLINTBEGIN(readability-redundant-member-init): designated initializers may omit these
  std::string address = {};    ///< empty if the user has named an interface that does not exist
  std::string interface = {};  ///< its name, or all names in GLOO_SOCKET_IFNAME
  std::string reason = {};
  // NOLINTEND(readability-redundant-member-init)
  bool is_named = false;  ///< by the user, in an environment variable
  bool is_loopback = false;
};

/// Applies the rule of docs/guide/networks.md. `remote_addresses` are what ranks on other hosts
/// have chosen when they knew of no others. Throws invalid_argument if those cannot reach this one.
InterfaceChoice choose_interface(const std::string& store_host,
                                 std::span<const std::string> remote_addresses);
/// Returns where a Gloo group of PyTorch's would listen.
InterfaceChoice gloo_interface();
/// Returns the interface and the text of each of the host's addresses, in the kernel's order.
std::vector<std::pair<std::string, std::string>> interface_addresses();

/// The paths of PEM files. One of the last two may be empty.
struct TlsFiles {
  std::string key, certificate, authority_file, authority_folder;
};

struct TcpOptions {
  std::string address;                    ///< of this host, on which to listen
  std::array<std::uint8_t, 16> secret{};  ///< the same on all ranks, and unknown to others
  unsigned keep_alive_s = 25;             ///< the silence after which TCP sends a probe
  std::optional<TlsFiles> tls = std::nullopt;
  /// As in MultiplexerOptions, for the group and all its multiplexers.
  std::vector<std::uint32_t> job_ranks = {};  // NOLINT: designated initializers may then omit it
};

/// A rank's port and connections, served by one thread. A forked child leaves them untouched.
class TcpGroup {
 public:
  /// Starts to listen. Throws io, or invalid_argument for an address or file that cannot be used.
  TcpGroup(unsigned rank, unsigned world, const TcpOptions& options);

  std::uint16_t port() const noexcept;
  /// Tells where each rank listens. Connections open when they are first needed.
  void set_peers(std::span<const std::pair<std::string, std::uint16_t>> addresses);
  /// Has rank `to` open the sockets on which rank `from`, which cannot connect to it, sends. Both
  /// must call this after set_peers() and before they communicate.
  void reverse(unsigned from, unsigned to);
  /// Sets the range of sockets to each rank on another node, before any is open. Within it, a
  /// sender uses as many as prove to be faster.
  void set_sockets(std::span<const std::uint32_t> nodes, unsigned min, unsigned max);
  /// Closes all connections, which the peers notice at once. Any thread may call it.
  void close();

  /// The seconds since any multiplexer of the group has last moved a segment or coded a piece.
  double idle_s() const noexcept;

  // These measure the link while no exchange runs.
  void send_probe(unsigned peer, std::size_t bytes);
  /// Waits for the next probe from a peer, and returns how many seconds ago it has arrived, or
  /// nothing after `timeout_s`. Throws transport if the connection has failed.
  std::optional<double> await_probe(unsigned peer, double timeout_s);
  /// The shortest round trip that TCP has seen, to which a busy CPU adds nothing. 0 if unknown.
  double min_round_trip_s(unsigned peer);
  /// The number of sockets to a peer that are in use or are being opened.
  unsigned sockets(unsigned peer);
  /// Whether more traffic is needed to decide on that number.
  bool is_choosing_sockets(unsigned peer);

 private:
  friend class TcpMultiplexer;
  struct State;
  std::shared_ptr<State> state_;
};

/// What TcpMultiplexer::advance() has ended with.
struct TcpProgress {
  std::vector<std::uint32_t> finished;  ///< tickets, as from Multiplexer::next_finished()
  bool is_ready = false;  ///< nothing else can be done, and the window has space for an exchange
  std::string lost;       ///< why a connection that is needed has failed, or empty
  double waited_s = 0;    ///< for the network
};

/// Runs a Multiplexer over one of a group's two channels. One thread at a time may use it.
class TcpMultiplexer {
 public:
  TcpMultiplexer(const TcpGroup& group, unsigned channel, MultiplexerOptions options);
  ~TcpMultiplexer();
  TcpMultiplexer(const TcpMultiplexer&) = delete;
  TcpMultiplexer& operator=(const TcpMultiplexer&) = delete;
  TcpMultiplexer(TcpMultiplexer&&) = delete;
  TcpMultiplexer& operator=(TcpMultiplexer&&) = delete;

  /// As Multiplexer::start().
  std::uint32_t start(Exchange& exchange);
  /// Codes, sends, receives and waits until an exchange has finished, a connection is lost or
  /// interrupt() is called, and with `until_ready` also until another exchange should start.
  /// It has no deadline. Throws for damaged framing. After that or a loss, do not call it again.
  TcpProgress advance(bool until_ready);
  /// Makes the current or the next advance() return soon. Any thread may call it.
  void interrupt();

  /// Shows each received segment to a function before it is parsed, so that tests can damage it.
  void set_inspector(std::function<void(const Segment&)> inspector);

 private:
  class State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
