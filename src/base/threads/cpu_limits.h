// The limits that the system puts on the cores of this process.
#pragma once

#include <filesystem>
#include <optional>

namespace gradwire {

/// Returns the smallest quota, in cores, of the process's cgroup and its ancestors, for version 1
/// or 2. `root` stands in for "/" in tests.
std::optional<double> cpu_quota(const std::filesystem::path& root = "/");

struct CpuLimits {
  int own_mask = 1;     ///< the number of cores in it
  int parent_mask = 1;  ///< the same of the parent process
  std::optional<double> quota;
};

/// The rule of usable_cores().
int share_of_cores(const CpuLimits& limits, int ranks);

}  // namespace gradwire
