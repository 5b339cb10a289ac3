// Finds the node's RDMA hardware, and whether NCCL's own transport for it would work.
#pragma once

#include <filesystem>
#include <optional>
#include <string>

namespace gradwire::nccl {

struct RdmaPort {
  std::string device;
  /// NCCL reaches such a port, as that of Amazon's EFA, only through the vendor's plugin.
  bool needs_plugin = false;
  std::string obstacle;  ///< It says why NCCL cannot use the port, and is empty if it can.
};

/// Returns the port that comes closest to being usable. `root` stands in for "/" in tests.
std::optional<RdmaPort> find_rdma_port(const std::filesystem::path& root = "/");

}  // namespace gradwire::nccl
