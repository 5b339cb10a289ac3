#include "gradwire/cores.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <fstream>
#include <sched.h>
#include <string>
#include <thread>

#include "base/threads/cpu_quota.h"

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

int cores_in_mask() {
#ifdef __linux__
  std::array<cpu_set_t, 8> mask{};  // A single cpu_set_t is too small beyond 1,024 cores.
  if (::sched_getaffinity(0, sizeof mask, mask.data()) == 0)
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

int usable_cores() {
  const double cores = cores_in_mask();
  return std::max(1, static_cast<int>(std::min(cores, std::floor(cpu_quota().value_or(cores)))));
}

}  // namespace gradwire
