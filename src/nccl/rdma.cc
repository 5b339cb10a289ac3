#include "nccl/rdma.h"

#include <algorithm>
#include <array>
#include <cstdlib>
#include <dlfcn.h>
#include <fstream>
#include <vector>

#include "base/environment.h"
#include "transport/name_filter.h"

namespace gradwire::nccl {
namespace {

std::vector<std::filesystem::path> entries_of(const std::filesystem::path& folder) {
  std::error_code is_missing;
  return {std::filesystem::directory_iterator(folder, is_missing), {}};
}

}  // namespace

std::optional<std::string> find_rdma_device(const std::filesystem::path& root) {
  if (std::strtol(environment_variable("NCCL_IB_DISABLE").c_str(), nullptr, 0) != 0)
    return std::nullopt;
  // A container sees its host's devices in /sys even if it was not given their device files.
  if (entries_of(root / "dev/infiniband").empty()) return std::nullopt;
  constexpr int kActive = 4;  // The file reads "4: ACTIVE".
  for (const auto& device : entries_of(root / "sys/class/infiniband")) {
    std::string name = device.filename();
    for (const auto& port : entries_of(device / "ports")) {
      int state = 0;
      std::ifstream(port / "state") >> state;
      // NCCL drives no other kind of port, such as that of Amazon's EFA.
      std::string layer = "InfiniBand";
      std::ifstream(port / "link_layer") >> layer;
      if (layer != "InfiniBand" && layer != "Ethernet") continue;
      const auto number = static_cast<int>(std::strtol(port.filename().c_str(), nullptr, 10));
      if (state == kActive &&
          transport::passes_filter(environment_variable("NCCL_IB_HCA"), name, number))
        return name;
    }
  }
  return std::nullopt;
}

bool has_verbs_library() {
  const std::array<std::string, 3> files{
      environment_variable("NCCL_IBVERBS_LIB"),
      "libibverbs.so",
      "libibverbs.so.1",
  };
  // The library stays loaded, since NCCL will then use it.
  return std::ranges::any_of(files, [](const std::string& file) {
    return !file.empty() && ::dlopen(file.c_str(), RTLD_NOW) != nullptr;
  });
}

}  // namespace gradwire::nccl
