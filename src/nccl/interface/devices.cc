#include "nccl/interface/devices.h"

#include <algorithm>
#include <filesystem>
#include <fstream>

#include "base/environment.h"
#include "base/fail.h"
#include "transport/sockets/name_filter.h"

namespace gradwire::nccl {
namespace {

constexpr std::size_t kMaxDevices = 16;
/// From this release on, NCCL passes over interfaces that are down, and prefers others to virbr.
constexpr int kFirstVersionThatSkipsDown = 22800;
constexpr int kUnknownMegabitsPerSecond = 10000;

bool is_ipv6_loopback(const transport::Address& address) {
  return address.is_ipv6 && to_string(address) == "::1";
}

/// Returns the first usable address of each interface that passes the filter.
std::vector<Interface> matching(const std::vector<Interface>& all, std::string_view filter,
                                bool skips_down) {
  const std::string family = environment_variable("NCCL_SOCKET_FAMILY");
  std::vector<Interface> chosen;
  for (const Interface& each : all) {
    if (family == (each.address.is_ipv6 ? "AF_INET" : "AF_INET6")) continue;
    if ((skips_down && !each.is_running) || is_ipv6_loopback(each.address)) continue;
    const bool is_new = std::ranges::find(chosen, each.name, &Interface::name) == chosen.end();
    if (is_new && chosen.size() < kMaxDevices && transport::passes_filter(filter, each.name))
      chosen.push_back(each);
  }
  return chosen;
}

bool is_in_subnet(const transport::Address& address, const Interface& interface) {
  const transport::Address& own = interface.address;
  if (address.is_ipv6 != own.is_ipv6 || address.scope != own.scope) return false;
  for (std::size_t i = 0; i < own.bytes.size(); ++i)
    if (((unsigned{address.bytes[i]} ^ own.bytes[i]) & interface.netmask.bytes[i]) != 0)
      return false;
  return true;
}

/// NCCL_COMM_ID is "HOST:PORT" or "[IPV6]:PORT".
std::vector<Interface> in_subnet_of_root(const std::vector<Interface>& all) {
  std::string host = environment_variable("NCCL_COMM_ID");
  host =
      host.starts_with('[') ? host.substr(1, host.find(']') - 1) : host.substr(0, host.find(':'));
  if (host.empty()) return {};
  const std::optional<transport::Address> root = transport::resolve(host);
  for (const Interface& each : all)
    if (root && is_in_subnet(*root, each)) return {each};
  return {};
}

}  // namespace

std::vector<Interface> choose_interfaces(const std::vector<Interface>& all, int nccl_version) {
  const bool skips_down = nccl_version >= kFirstVersionThatSkipsDown;
  const std::string filter = environment_variable("NCCL_SOCKET_IFNAME");
  if (filter.size() > 1) return matching(all, filter, skips_down);  // NCCL ignores one letter.
  std::vector<Interface> chosen = matching(all, "ib", skips_down);
  if (chosen.empty()) chosen = in_subnet_of_root(all);
  for (const char* const next :
       {skips_down ? "^docker,lo,virbr" : "^docker,lo", "docker", "lo", "virbr"})
    if (chosen.empty()) chosen = matching(all, next, skips_down);
  return chosen;
}

std::uint32_t local_scope(const transport::Address& peer, const Interface& device,
                          const std::vector<Interface>& all) {
  std::uint32_t scope = peer.scope;
  for (const Interface& each : all) {
    if (!is_link_local(each.address)) continue;
    if (each.address.scope == peer.scope) return peer.scope;
    if (each.name == device.name) scope = each.address.scope;
  }
  return scope;
}

Device describe_device(const Interface& interface, const std::string& sysfs) {
  const std::filesystem::path folder = std::filesystem::path(sysfs) / interface.name;
  std::error_code is_virtual;
  int speed = 0;
  std::string vendor;
  std::ifstream(folder / "speed") >> speed;
  std::ifstream(folder / "device/vendor") >> vendor;
  // Amazon and Google limit the rate of a single TCP flow.
  NcclSockets sockets;
  if (vendor == "0x1d0f") sockets = {.threads = 2, .per_thread = 8};
  if (vendor == "0x1ae0") sockets = {.threads = 4, .per_thread = 1};
  return {
      .interface = interface,
      .pci_path = std::filesystem::canonical(folder / "device", is_virtual),
      .megabits_per_s = speed > 0 ? speed : kUnknownMegabitsPerSecond,
      .default_sockets = sockets,
  };
}

}  // namespace gradwire::nccl
