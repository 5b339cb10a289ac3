#include "transport/sockets/address.h"

#include <cstring>
#include <netdb.h>
#include <unistd.h>

#include <arpa/inet.h>
#include <netinet/in.h>

namespace gradwire::transport {

std::optional<Address> from_sockaddr(const sockaddr* address) {
  if (address == nullptr) return std::nullopt;
  Address result;
  if (address->sa_family == AF_INET) {
    sockaddr_in v4{};
    std::memcpy(&v4, address, sizeof v4);
    std::memcpy(result.bytes.data(), &v4.sin_addr, sizeof v4.sin_addr);
    result.port = ntohs(v4.sin_port);
    return result;
  }
  if (address->sa_family != AF_INET6) return std::nullopt;
  sockaddr_in6 v6{};
  std::memcpy(&v6, address, sizeof v6);
  std::memcpy(result.bytes.data(), &v6.sin6_addr, sizeof v6.sin6_addr);
  result.is_ipv6 = true;
  result.port = ntohs(v6.sin6_port);
  result.scope = v6.sin6_scope_id;
  return result;
}

socklen_t to_sockaddr(const Address& address, sockaddr_storage& out) {
  if (address.is_ipv6) {
    sockaddr_in6 v6{};
    v6.sin6_family = AF_INET6;
    v6.sin6_port = htons(address.port);
    v6.sin6_scope_id = address.scope;
    std::memcpy(&v6.sin6_addr, address.bytes.data(), sizeof v6.sin6_addr);
    std::memcpy(&out, &v6, sizeof v6);
    return sizeof v6;
  }
  sockaddr_in v4{};
  v4.sin_family = AF_INET;
  v4.sin_port = htons(address.port);
  std::memcpy(&v4.sin_addr, address.bytes.data(), sizeof v4.sin_addr);
  std::memcpy(&out, &v4, sizeof v4);
  return sizeof v4;
}

bool is_loopback(const Address& address) {
  return address.is_ipv6 ? to_string(address) == "::1" : address.bytes[0] == 127;
}

bool is_link_local(const Address& address) {
  return address.is_ipv6 && address.bytes[0] == 0xfe && (address.bytes[1] & 0xc0U) == 0x80;
}

std::optional<Address> resolve(const std::string& host) {
  const std::vector<Address> all = resolve_all(host);
  return all.empty() ? std::nullopt : std::optional(all.front());
}

std::vector<Address> resolve_all(const std::string& host) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  if (host.empty() || ::getaddrinfo(host.c_str(), nullptr, &hints, &found) != 0) return {};
  std::vector<Address> all;
  for (const addrinfo* each = found; each != nullptr; each = each->ai_next)
    if (const auto address = from_sockaddr(each->ai_addr)) all.push_back(*address);
  ::freeaddrinfo(found);
  return all;
}

std::string to_string(const Address& address) {
  std::array<char, INET6_ADDRSTRLEN> text{};
  ::inet_ntop(address.is_ipv6 ? AF_INET6 : AF_INET, address.bytes.data(), text.data(), text.size());
  return text.data();
}

std::string host_name() {
  std::array<char, 256> name{};
  ::gethostname(name.data(), name.size() - 1);
  return name.data();
}

}  // namespace gradwire::transport
