#include "base/threads/cores.h"

#include <algorithm>
#include <array>
#include <fstream>
#include <map>
#include <numeric>
#include <pthread.h>
#include <sched.h>
#include <sstream>
#include <string>
#include <thread>
#include <unistd.h>
#include <utility>

#include "base/cgroups.h"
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

#ifdef __linux__
using CpuMask = std::array<cpu_set_t, 8>;  // A single cpu_set_t is too small beyond 1,024 cores.

/// The mask is empty if the system does not tell.
CpuMask mask_of_process() {
  CpuMask own{};
  CpuMask main{};
  ::sched_getaffinity(0, sizeof own, own.data());
  ::sched_getaffinity(::getpid(), sizeof main, main.data());
  CPU_OR_S(sizeof own, own.data(), own.data(), main.data());
  return own;
}
#endif

/// A `process` of 0 is the calling thread.
int cores_in_mask([[maybe_unused]] pid_t process) {
#ifdef __linux__
  CpuMask mask{};
  if (::sched_getaffinity(process, sizeof mask, mask.data()) == 0)
    return CPU_COUNT_S(sizeof mask, mask.data());
#endif
  return static_cast<int>(std::thread::hardware_concurrency());
}

std::map<int, int> parents_by_process(const std::filesystem::path& root) {
  std::map<int, int> parents;
  std::error_code error;
  for (std::filesystem::directory_iterator entry(root / "proc", error), end; entry != end;
       entry.increment(error)) {
    int process = 0;
    if (!(std::istringstream(entry->path().filename()) >> process)) continue;
    // The line begins with "ID (NAME) STATE PARENT", and the name may contain parentheses.
    std::string line;
    std::getline(std::ifstream(entry->path() / "stat"), line);
    char state = 0;
    std::istringstream(line.substr(line.rfind(')') + 1)) >> state >> parents[process];
  }
  return parents;
}

}  // namespace

std::optional<CpuQuota> cpu_quota(const std::filesystem::path& root) {
  std::optional<CpuQuota> smallest;
  for (const std::filesystem::path& folder : cgroup_folders("cpu", root)) {
    const std::optional<double> quota = quota_of_cgroup(folder);
    if (quota && (!smallest || *quota <= smallest->cores))
      smallest = {.cores = *quota, .cgroup = folder};
  }
  return smallest;
}

std::vector<unsigned> cores_of_process() {
  std::vector<unsigned> cores;
#ifdef __linux__
  const CpuMask mask = mask_of_process();
  for (unsigned core = 0; core < 8 * sizeof mask; ++core)
    if (CPU_ISSET_S(core, sizeof mask, mask.data())) cores.push_back(core);
  if (!cores.empty()) return cores;
#endif
  cores.resize(std::thread::hardware_concurrency());
  std::iota(cores.begin(), cores.end(), 0U);
  return cores;
}

void widen_cpu_mask([[maybe_unused]] std::thread& thread) noexcept {
#ifdef __linux__
  const CpuMask mask = mask_of_process();
  ::pthread_setaffinity_np(thread.native_handle(), sizeof mask, mask.data());
#endif
}

std::vector<int> ancestors_to_launcher(int process, int ranks, const std::filesystem::path& root) {
  std::map<int, int> parents = parents_by_process(root);
  std::map<int, int> children;
  for (const auto& [child, parent] : parents) ++children[parent];
  std::vector<int> ancestors;
  // Each entry is used once, since the reuse of an ID during the scan could have made a cycle.
  while ((process = std::exchange(parents[process], 0)) > 0) {
    ancestors.push_back(process);
    if (children[process] >= ranks) break;
  }
  return ancestors;
}

CpuLimits cpu_limits(int ranks) {
  CpuLimits limits;
  limits.own_mask = cores_in_mask(0);
  limits.parent_mask = cores_in_mask(::getppid());
  if (ranks > 1) {
    for (const int ancestor : ancestors_to_launcher(::getpid(), ranks))
      limits.parent_mask = std::max(limits.parent_mask, cores_in_mask(ancestor));
  }
  if (const std::optional<CpuQuota> quota = cpu_quota()) limits.quota = quota->cores;
  return limits;
}

int share_of_cores(const CpuLimits& limits, int ranks) {
  ranks = std::max(ranks, 1);
  int cores = std::min(limits.own_mask, std::max(limits.own_mask, limits.parent_mask) / ranks);
  if (limits.quota && *limits.quota / ranks < cores)
    cores = static_cast<int>(*limits.quota / ranks);
  return std::max(cores, 1);
}

int usable_cores(int ranks) { return share_of_cores(cpu_limits(ranks), ranks); }

}  // namespace gradwire
