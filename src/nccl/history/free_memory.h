// How much more memory this process could use.
#pragma once

#include <cstdint>
#include <filesystem>

namespace gradwire::nccl::history {

/// In bytes. The page cache counts as available.
struct FreeMemory {
  std::int64_t available = 0;
  std::int64_t total = 0;
};

/// Returns the smallest values of the node, the process's cgroup and its ancestors, or zeros if
/// they cannot be read. `root` stands in for "/" in tests.
FreeMemory free_memory(const std::filesystem::path& root = "/");

}  // namespace gradwire::nccl::history
