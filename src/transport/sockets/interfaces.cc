#include "transport/sockets/interfaces.h"

#include <algorithm>
#include <cerrno>
#include <fstream>
#include <ifaddrs.h>
#include <sstream>
#include <system_error>

#include <net/if.h>

#include "base/environment.h"
#include "base/fail.h"
#include "transport/sockets/name_filter.h"
#include "transport/sockets/socket.h"

namespace gradwire::transport {
namespace {

using Interfaces = std::vector<Interface>;

/// These bridges end inside the host, so other hosts cannot reach them.
bool is_bridge(const Interface& interface) {
  return passes_filter("docker,virbr,br-,veth,cni", interface.name);
}

/// Returns the first address of the first interface that passes the filter.
const Interface* first_match(const Interfaces& all, std::string_view filter) {
  const auto found = std::ranges::find_if(
      all, [&](const Interface& each) { return passes_filter(filter, each.name); });
  return found == all.end() ? nullptr : &*found;
}

InterfaceChoice describe(const Interfaces& all, const Address& address, const char* reason) {
  InterfaceChoice choice{.address = to_string(address), .reason = reason};
  choice.is_loopback = is_loopback(address);
  const auto owner = std::ranges::find(
      all, choice.address, [](const Interface& each) { return to_string(each.address); });
  if (owner != all.end()) choice.interface = owner->name;
  if (is_link_local(address)) choice.address += "%" + choice.interface;
  return choice;
}

/// Gloo reports a name that does not exist, so the address then stays empty.
InterfaceChoice named_for_gloo(const Interfaces& all, const std::string& names) {
  constexpr const char* kReason = "GLOO_SOCKET_IFNAME";
  const auto first = std::ranges::find(all, names.substr(0, names.find(',')), &Interface::name);
  InterfaceChoice choice{.reason = kReason};
  if (first != all.end()) choice = describe(all, first->address, kReason);
  choice.interface = names;
  choice.is_named = true;
  return choice;
}

std::optional<InterfaceChoice> named_for_nccl(Interfaces all, const std::string& filter) {
  if (filter.starts_with('^')) {
    std::ranges::stable_sort(all, {}, [](const Interface& each) {
      return std::pair(is_loopback(each.address), is_bridge(each));
    });
  }
  const Interface* const found = filter.empty() ? nullptr : first_match(all, filter);
  if (found == nullptr) return std::nullopt;
  InterfaceChoice choice = describe(all, found->address, "NCCL_SOCKET_IFNAME");
  choice.is_named = true;
  return choice;
}

/// Returns the local address of packets to a host, unless only this host can use it. With
/// `is_own`, the host must be this one.
std::optional<Address> route_to(const std::string& host, bool is_own = false) {
  std::vector<Address> addresses = resolve_all(host);
  std::ranges::stable_sort(addresses, {}, &Address::is_ipv6);
  for (const Address& remote : addresses) {
    const std::optional<Address> local = Socket::source_address(remote);
    if (local && !is_link_local(*local) && (!is_own || local->bytes == remote.bytes))
      return is_loopback(*local) ? std::nullopt : local;
  }
  return std::nullopt;
}

std::string default_route_interface() {
  std::ifstream table("/proc/net/route");
  for (std::string line; std::getline(table, line);) {
    std::string name;
    std::string destination;
    std::istringstream(line) >> name >> destination;
    if (destination == "00000000") return name;
  }
  return "";
}

/// The store's own host often reaches it by loopback, as Debian resolves its name to 127.0.1.1.
InterfaceChoice reachable_from(Interfaces all, std::span<const std::string> remote_addresses) {
  constexpr std::size_t kMaxTried = 16;
  for (const std::string& remote :
       remote_addresses.first(std::min(remote_addresses.size(), kMaxTried))) {
    if (const auto local = route_to(remote))
      return describe(all, *local, "the route to the other ranks");
  }
  if (const auto local = route_to(host_name(), true)) return describe(all, *local, "the host name");
  const std::string preferred = default_route_interface();
  std::ranges::stable_sort(all, {}, [&](const Interface& each) {
    return std::pair(each.name != preferred, is_bridge(each));
  });
  for (const Interface& each : all)
    if (!is_loopback(each.address)) return describe(all, each.address, "the first interface");
  fail(ErrorKind::invalid_argument,
       "host {} has only a loopback address, but other ranks are on other hosts; set "
       "GLOO_SOCKET_IFNAME to an interface that they can reach",
       host_name());
}

}  // namespace

std::vector<Interface> list_interfaces() {
  ifaddrs* first = nullptr;
  if (::getifaddrs(&first) != 0) {
    fail(ErrorKind::io, "cannot list the network interfaces: {}",
         std::generic_category().message(errno));
  }
  std::vector<Interface> all;
  for (const ifaddrs* each = first; each != nullptr; each = each->ifa_next) {
    const std::optional<Address> address = from_sockaddr(each->ifa_addr);
    if (!address) continue;
    all.push_back({
        .name = each->ifa_name,
        .address = *address,
        .netmask = from_sockaddr(each->ifa_netmask).value_or(Address{}),
        .is_running = (each->ifa_flags & IFF_RUNNING) != 0,
    });
  }
  ::freeifaddrs(first);
  return all;
}

InterfaceChoice choose_interface(std::vector<Interface> all, const std::string& store_host,
                                 std::span<const std::string> remote_addresses) {
  std::ranges::stable_sort(all, {}, [](const Interface& each) {
    return std::pair(is_link_local(each.address), each.address.is_ipv6);
  });
  if (const std::string names = environment_variable("GLOO_SOCKET_IFNAME"); !names.empty())
    return named_for_gloo(all, names);
  std::erase_if(
      all, [](const Interface& each) { return !each.is_running || is_link_local(each.address); });
  std::optional<InterfaceChoice> choice =
      named_for_nccl(all, environment_variable("NCCL_SOCKET_IFNAME"));
  if (!choice) {
    const std::optional<Address> local = route_to(store_host);
    const Address loopback{.bytes = {127, 0, 0, 1}};
    choice = describe(all, local.value_or(loopback),
                      local ? "the route to the store" : "all ranks are on one host");
  }
  if (choice->is_loopback && !remote_addresses.empty())
    return reachable_from(std::move(all), remote_addresses);
  return *choice;
}

InterfaceChoice gloo_interface(const std::vector<Interface>& all) {
  // PyTorch ignores a value of one character.
  if (const std::string names = environment_variable("GLOO_SOCKET_IFNAME"); names.size() > 1)
    return named_for_gloo(all, names);
  for (const Address& address : resolve_all(host_name())) {
    InterfaceChoice choice = describe(all, address, "the host name");
    if (choice.is_loopback || !choice.interface.empty()) return choice;
  }
  return describe(all, {.bytes = {127, 0, 0, 1}}, "the host name has no address");
}

}  // namespace gradwire::transport
