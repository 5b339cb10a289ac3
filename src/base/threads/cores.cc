#include "gradwire/cores.h"

#include <algorithm>
#include <array>
#include <fstream>
#include <sched.h>
#include <string>
#include <thread>
#include <unistd.h>

#include "base/threads/cpu_limits.h"

namespace gradwire {
namespace {

/// Version 2 holds quota and period in one file, and version 1 in two. Without a limit they give
/// the quota as "max" and as -1.
std::optional<double> quota_of_cgroup(const std::filesystem::path& folder) {
  double quota = 0;
  double period = 0;
  if (!(std::ifstream(folder / "cpu.max") >> quota >> period)) {
    std::ifstream(folder / "cpu.cfs_quota_us") >> quota;
    std::ifstream(folder / "cpu.cfs_period_us") >> period;
  }
  if (quota <= 0 || period <= 0) return std::nullopt;
  return quota / period;
}

/// A `process` of 0 is the calling thread.
int cores_in_mask([[maybe_unused]] pid_t process) {
#ifdef __linux__
  std::array<cpu_set_t, 8> mask{};  // A single cpu_set_t is too small beyond 1,024 cores.
  if (::sched_getaffinity(process, sizeof mask, mask.data()) == 0)
    return CPU_COUNT_S(sizeof mask, mask.data());
#endif
  return static_cast<int>(std::thread::hardware_concurrency());
}

}  // namespace

std::optional<double> cpu_quota(const std::filesystem::path& root) {
  std::optional<double> smallest;
  std::ifstream memberships(root / "proc/self/cgroup");
  for (std::string line; std::getline(memberships, line);) {
    // A line is "ID:CONTROLLERS:PATH". Version 2 lists no controllers.
    const std::size_t first = line.find(':');
    const std::size_t second = line.find(':', first + 1);
    if (second == std::string::npos) continue;
    const std::string controllers = line.substr(first + 1, second - first - 1);
    if (!controllers.empty() && ("," + controllers + ",").find(",cpu,") == std::string::npos)
      continue;
    // A container may see its own cgroup at the mount point, so the walk goes all the way up.
    const std::filesystem::path mount = root / "sys/fs/cgroup" / (controllers.empty() ? "" : "cpu");
    for (auto group = std::filesystem::path(line.substr(second + 1)).relative_path();;
         group = group.parent_path()) {
      if (const std::optional<double> quota = quota_of_cgroup(mount / group))
        smallest = std::min(*quota, smallest.value_or(*quota));
      if (group.empty()) break;
    }
  }
  return smallest;
}

int share_of_cores(const CpuLimits& limits, int ranks) {
  ranks = std::max(ranks, 1);
  int cores = std::min(limits.own_mask, std::max(limits.own_mask, limits.parent_mask) / ranks);
  if (limits.quota && *limits.quota / ranks < cores)
    cores = static_cast<int>(*limits.quota / ranks);
  return std::max(cores, 1);
}

int usable_cores(int ranks) {
  return share_of_cores(
      {
          .own_mask = cores_in_mask(0),
          .parent_mask = cores_in_mask(::getppid()),
          .quota = cpu_quota(),
      },
      ranks);
}

}  // namespace gradwire
