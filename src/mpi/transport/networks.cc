#include "mpi/transport/networks.h"

#include <charconv>
#include <cstdint>
#include <ifaddrs.h>
#include <memory>
#include <optional>
#include <set>
#include <sstream>
#include <string>
#include <vector>

#include <arpa/inet.h>
#include <net/if.h>
#include <netinet/in.h>

#include "mpi/transport/parameters.h"

namespace gradwire::mpi {
namespace {

struct Address {
  std::string interface;              ///< such as "eth0", or its alias "eth0:1"
  std::optional<std::uint32_t> ipv4;  ///< in host byte order, and absent for IPv6
  bool reaches_other_hosts = false;

  std::string device() const { return interface.substr(0, interface.find(':')); }
};

using Addresses = std::vector<Address>;
using Devices = std::set<std::string>;

/// Leaves out IPv6's link-local addresses, as Open MPI does.
Addresses read_addresses(const ifaddrs* list) {
  Addresses addresses;
  for (const ifaddrs* entry = list; entry != nullptr; entry = entry->ifa_next) {
    if (entry->ifa_addr == nullptr) continue;
    std::optional<std::uint32_t> ipv4;
    if (entry->ifa_addr->sa_family == AF_INET) {
      ipv4 = ntohl(reinterpret_cast<const sockaddr_in*>(entry->ifa_addr)->sin_addr.s_addr);
    } else if (entry->ifa_addr->sa_family == AF_INET6) {
      const in6_addr& ipv6 = reinterpret_cast<const sockaddr_in6*>(entry->ifa_addr)->sin6_addr;
      if (IN6_IS_ADDR_LINKLOCAL(&ipv6)) continue;
    } else {
      continue;
    }
    // A port without a cable is not running, and neither is a bridge without containers.
    const bool is_connected = (entry->ifa_flags & unsigned{IFF_RUNNING}) != 0 &&
                              (entry->ifa_flags & unsigned{IFF_LOOPBACK}) == 0;
    addresses.push_back(
        {.interface = entry->ifa_name, .ipv4 = ipv4, .reaches_other_hosts = is_connected});
  }
  return addresses;
}

/// False unless `subnet` is in CIDR notation for IPv4, the only kind that Open MPI accepts.
bool is_in_subnet(const Address& address, const std::string& subnet) {
  const std::size_t slash = subnet.find('/');
  if (!address.ipv4 || slash == std::string::npos) return false;
  in_addr network{};
  if (::inet_pton(AF_INET, subnet.substr(0, slash).c_str(), &network) != 1) return false;
  unsigned bits = 0;
  std::from_chars(subnet.data() + slash + 1, subnet.data() + subnet.size(), bits);
  return bits >= 1 && bits <= 32 && (*address.ipv4 ^ ntohl(network.s_addr)) >> (32 - bits) == 0;
}

template <typename Predicate>
Devices devices_where(const Addresses& addresses, const Predicate& matches) {
  Devices devices;
  for (const Address& address : addresses)
    if (matches(address)) devices.insert(address.device());
  return devices;
}

/// Returns the entries of one of Open MPI's comma-separated parameters.
std::vector<std::string> open_mpi_list(const std::string& name) {
  std::istringstream text(open_mpi_parameter(name));
  std::vector<std::string> entries;
  for (std::string entry; std::getline(text, entry, ',');)
    if (!entry.empty()) entries.push_back(entry);
  return entries;
}

/// Keeps all devices if an entry matches none, since Open MPI may then ignore the list.
void keep_included(Devices& devices, const Addresses& addresses,
                   const std::vector<std::string>& entries) {
  Devices included;
  for (const std::string& entry : entries) {
    Devices matched = devices_where(addresses, [&](const Address& address) {
      return address.interface == entry || is_in_subnet(address, entry);
    });
    if (matched.empty()) return;
    included.merge(matched);
  }
  std::erase_if(devices, [&](const std::string& device) { return !included.contains(device); });
}

/// A name excludes all devices that begin with it. A subnet counts only if it holds one device,
/// because some releases of Open MPI exclude only the first.
void drop_excluded(Devices& devices, const Addresses& addresses,
                   const std::vector<std::string>& entries) {
  for (const std::string& entry : entries) {
    std::erase_if(devices, [&](const std::string& device) { return device.starts_with(entry); });
    const Devices in_subnet = devices_where(
        addresses, [&](const Address& address) { return is_in_subnet(address, entry); });
    if (in_subnet.size() == 1) devices.erase(*in_subnet.begin());
  }
}

}  // namespace

bool has_one_network() {
  ifaddrs* list = nullptr;
  if (::getifaddrs(&list) != 0) return false;
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owner(list, &::freeifaddrs);
  const Addresses addresses = read_addresses(list);
  Devices devices =
      devices_where(addresses, [](const Address& address) { return address.reaches_other_hosts; });
  if (const auto included = open_mpi_list("btl_tcp_if_include"); !included.empty()) {
    keep_included(devices, addresses, included);
  } else {
    drop_excluded(devices, addresses, open_mpi_list("btl_tcp_if_exclude"));
  }
  return devices.size() <= 1;
}

}  // namespace gradwire::mpi
