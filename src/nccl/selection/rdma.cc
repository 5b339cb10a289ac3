#include "nccl/selection/rdma.h"

#include <algorithm>
#include <array>
#include <cstdlib>
#include <dlfcn.h>
#include <fstream>
#include <vector>

#include "base/environment.h"
#include "transport/sockets/name_filter.h"

namespace gradwire::nccl {
namespace {

std::vector<std::filesystem::path> entries_of(const std::filesystem::path& folder) {
  std::error_code is_missing;
  return {std::filesystem::directory_iterator(folder, is_missing), {}};
}

/// Many container images lack this library. It stays loaded, since NCCL will then use it.
bool has_verbs_library() {
  const std::array<std::string, 3> files{
      environment_variable("NCCL_IBVERBS_LIB"),
      "libibverbs.so",
      "libibverbs.so.1",
  };
  return std::ranges::any_of(files, [](const std::string& file) {
    return !file.empty() && ::dlopen(file.c_str(), RTLD_NOW) != nullptr;
  });
}

constexpr std::string_view kPortIsDown = "its port is not active";

std::string_view obstacle_to(const RdmaPort& port, const std::filesystem::path& folder,
                             const std::filesystem::path& root) {
  constexpr int kActive = 4;  // The file reads "4: ACTIVE".
  int state = 0;
  std::ifstream(folder / "state") >> state;
  if (state != kActive) return kPortIsDown;
  // A container sees its host's devices in /sys even if it was not given their device files.
  if (entries_of(root / "dev/infiniband").empty()) return "/dev/infiniband has no devices";
  if (port.needs_plugin) return "";
  if (std::strtol(environment_variable("NCCL_IB_DISABLE").c_str(), nullptr, 0) != 0)
    return "NCCL_IB_DISABLE is set";
  const auto number = static_cast<int>(std::strtol(folder.filename().c_str(), nullptr, 10));
  if (!transport::passes_filter(environment_variable("NCCL_IB_HCA"), port.device, number))
    return "NCCL_IB_HCA excludes it";
  return has_verbs_library() ? "" : "libibverbs cannot be loaded";
}

}  // namespace

std::optional<RdmaPort> find_rdma_port(const std::filesystem::path& root) {
  std::vector<RdmaPort> ports;
  for (const auto& device : entries_of(root / "sys/class/infiniband")) {
    for (const auto& folder : entries_of(device / "ports")) {
      std::string layer = "InfiniBand";
      std::ifstream(folder / "link_layer") >> layer;
      RdmaPort& port = ports.emplace_back();
      port.device = device.filename();
      port.needs_plugin = layer != "InfiniBand" && layer != "Ethernet";
      port.obstacle = obstacle_to(port, folder, root);
    }
  }
  if (ports.empty()) return std::nullopt;
  return std::ranges::min(ports, {}, [](const RdmaPort& port) {
    return std::tuple(!port.obstacle.empty(), port.obstacle == kPortIsDown, port.needs_plugin,
                      port.device);
  });
}

}  // namespace gradwire::nccl
