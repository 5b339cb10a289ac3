// The network devices that the plugin reports. Their order, speed and PCI path decide NCCL's rings
// and so the order of its sums, which is why all of them equal those of NCCL's socket transport.
#pragma once

#include <string>
#include <vector>

#include "nccl/selection/settings.h"
#include "transport/sockets/interfaces.h"

namespace gradwire::nccl {

using transport::Interface;

/// Chooses interfaces by NCCL_SOCKET_IFNAME, NCCL_SOCKET_FAMILY and NCCL_COMM_ID, as the given
/// release of NCCL does. A version is a number such as 22803 for 2.28.3.
std::vector<Interface> choose_interfaces(const std::vector<Interface>& all, int nccl_version);

/// Returns the index of the interface through which to reach a peer's link-local address. Like
/// NCCL, it takes the peer's own index. If no such link exists here, it takes that of `device`.
std::uint32_t local_scope(const transport::Address& peer, const Interface& device,
                          const std::vector<Interface>& all);

struct Device {
  Interface interface;
  std::string pci_path;  ///< empty for a virtual interface
  int megabits_per_s = 0;
  NcclSockets default_sockets;  ///< on this vendor's devices
};

/// `sysfs` stands in for /sys/class/net in tests.
Device describe_device(const Interface& interface, const std::string& sysfs = "/sys/class/net");

}  // namespace gradwire::nccl
