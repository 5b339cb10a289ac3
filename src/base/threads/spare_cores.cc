#include "base/threads/spare_cores.h"

#include <algorithm>
#include <array>
#include <fstream>
#include <sstream>
#include <unistd.h>

#include "base/cgroups.h"

namespace gradwire {
namespace {

/// A cgroup that reaches its quota has all of its threads stopped, so a margin stays unused.
constexpr double kUsableQuota = 0.9;
/// Other processes see the same idle cores, so the estimate rises slowly. It falls at once.
constexpr double kRiseWeight = 0.25;

bool is_niced(const std::filesystem::path& root) {
  std::string line;
  std::getline(std::ifstream(root / "proc/self/stat"), line);
  // The nice value is the 17th field after the name, which may contain spaces and parentheses.
  std::istringstream fields(line.substr(line.rfind(')') + 1));
  for (int i = 0; i < 16; ++i) fields >> line;
  int nice = 0;
  return fields >> nice && nice > 0;
}

/// Work under `nice` counts as idle unless it may be the job's own. It gives way to the job only
/// within the job's scheduling group, but /proc/stat does not tell that from another container's.
std::map<unsigned, double> idle_seconds(const std::filesystem::path& root) {
  const double nice_weight = is_niced(root) ? 0 : 1;
  const auto ticks_per_s = static_cast<double>(::sysconf(_SC_CLK_TCK));
  std::map<unsigned, double> seconds;
  std::ifstream file(root / "proc/stat");
  std::string line;
  std::getline(file, line);  // The first line has the sums.
  while (std::getline(file, line) && line.starts_with("cpu")) {
    std::istringstream fields(line.substr(3));
    unsigned core = 0;
    std::array<double, 5> ticks{};  // These are user, nice, system, idle and iowait.
    fields >> core;
    for (double& count : ticks) fields >> count;
    // Some sandboxes report only zeros.
    if (ticks[3] > 0) seconds[core] = (nice_weight * ticks[1] + ticks[3] + ticks[4]) / ticks_per_s;
  }
  return seconds;
}

double cgroup_seconds(const std::filesystem::path& cgroup, const std::filesystem::path& root) {
  std::string name;
  double count = 0;
  if (std::ifstream(cgroup / "cpu.stat") >> name >> count && name == "usage_usec")
    return count / 1e6;
  if (std::ifstream(cgroup / "cpuacct.usage") >> count) return count / 1e9;
  // Version 1 may have the usage in a hierarchy of its own.
  for (const std::filesystem::path& folder : cgroup_folders("cpuacct", root)) {
    if (folder.filename() == cgroup.filename() && std::ifstream(folder / "cpuacct.usage") >> count)
      return count / 1e9;
  }
  return 0;
}

}  // namespace

CpuUsage read_cpu_usage(double own_s, const std::filesystem::path& root) {
  const std::optional<CpuQuota> quota = cpu_quota(root);
  return {
      .time = std::chrono::steady_clock::now(),
      .idle_s = idle_seconds(root),
      .cores = cores_of_process(),
      .quota = quota ? std::optional(quota->cores) : std::nullopt,
      .cgroup_s = quota ? cgroup_seconds(quota->cgroup, root) : 0,
      .own_s = own_s,
  };
}

double allowed_cores(const CpuUsage& usage) {
  const auto mask = static_cast<double>(usage.cores.size());
  return std::max(std::min(mask, usage.quota.value_or(mask)), 1.0);
}

double SpareCores::update(CpuUsage usage) {
  const double seconds = std::chrono::duration<double>(usage.time - last_.time).count();
  double unused = 0;
  for (const unsigned core : usage.cores) {
    const bool is_known = usage.idle_s.contains(core) && last_.idle_s.contains(core);
    unused += is_known ? (usage.idle_s[core] - last_.idle_s[core]) / seconds : 1;
  }
  is_bound_by_quota_ = false;
  if (usage.quota) {
    const double left = kUsableQuota * *usage.quota - (usage.cgroup_s - last_.cgroup_s) / seconds;
    is_bound_by_quota_ = left < unused;
    unused = std::min(unused, left);
  }
  const double own = (usage.own_s - last_.own_s) / seconds;
  const double spare = std::max(std::min(own + unused, allowed_cores(usage) - 1), 0.0);
  const double before = estimate_.value_or(spare);
  last_ = std::move(usage);
  return estimate_.emplace(std::min(spare, before + kRiseWeight * (spare - before)));
}

}  // namespace gradwire
