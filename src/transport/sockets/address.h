// An IPv4 or IPv6 address with a port.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include <sys/socket.h>

namespace gradwire::transport {

struct Address {
  bool is_ipv6 = false;
  std::array<std::uint8_t, 16> bytes{};  ///< in network order; IPv4 uses the first four
  std::uint16_t port = 0;
  std::uint32_t scope = 0;  ///< the local interface index of a link-local IPv6 address
};

/// Returns nothing for a family other than IPv4 and IPv6.
std::optional<Address> from_sockaddr(const sockaddr* address);
/// Fills `out` and returns the length that the socket calls expect.
socklen_t to_sockaddr(const Address& address, sockaddr_storage& out);

bool is_loopback(const Address& address);
/// Whether it is an IPv6 address that is valid on one link only.
bool is_link_local(const Address& address);

/// Looks up a host name or parses a numeric address. A lookup blocks.
std::optional<Address> resolve(const std::string& host);
/// Returns all addresses of a host, in the resolver's order.
std::vector<Address> resolve_all(const std::string& host);

/// Formats the address without its port, as in "10.0.0.1" or "fd00::1".
std::string to_string(const Address& address);

/// Returns the name of this host.
std::string host_name();

}  // namespace gradwire::transport
