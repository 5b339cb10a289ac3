// The limits that the system puts on the cores of this process. `root` stands in for "/" in tests.
#pragma once

#include <filesystem>
#include <optional>
#include <thread>
#include <vector>

namespace gradwire {

struct CpuQuota {
  double cores = 0;
  std::filesystem::path cgroup;
};

/// Returns the smallest quota of the process's cgroup and its ancestors, for version 1 or 2.
std::optional<CpuQuota> cpu_quota(const std::filesystem::path& root = "/");

/// Returns the cores in the mask of the calling thread or of the main thread.
std::vector<unsigned> cores_of_process();
/// Lets a thread run on all of those.
void widen_cpu_mask(std::thread& thread) noexcept;

/// Returns the ancestors of `process` up to the launcher of `ranks` ranks, which is the first one
/// with that many children. Those before it are wrappers, such as shell scripts.
std::vector<int> ancestors_to_launcher(int process, int ranks,
                                       const std::filesystem::path& root = "/");

struct CpuLimits {
  int own_mask = 1;     ///< the number of cores in it
  int parent_mask = 1;  ///< the same of the launcher
  std::optional<double> quota;
};

/// Returns the limits of the calling thread, in one of `ranks` processes on this machine.
CpuLimits cpu_limits(int ranks);

/// The rule of usable_cores().
int share_of_cores(const CpuLimits& limits, int ranks);

}  // namespace gradwire
