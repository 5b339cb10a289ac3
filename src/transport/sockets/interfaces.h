// The host's network interfaces, and the rule that chooses the one on which a rank listens.
//
// The NCCL plugin shares the list but not the rule: its devices must equal NCCL's own.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "transport/sockets/address.h"
#include "transport/tcp.h"

namespace gradwire::transport {

/// One address of a network interface.
struct Interface {
  std::string name;
  Address address;
  Address netmask;
  bool is_running = true;
};

/// Returns the system's IPv4 and IPv6 addresses in the kernel's order.
std::vector<Interface> list_interfaces();

/// As gradwire::choose_interface, among the given interfaces.
InterfaceChoice choose_interface(std::vector<Interface> all, const std::string& store_host,
                                 std::span<const std::string> remote_addresses);
/// As gradwire::gloo_interface, among the given interfaces.
InterfaceChoice gloo_interface(const std::vector<Interface>& all);

}  // namespace gradwire::transport
