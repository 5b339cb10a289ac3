#include "base/threads/spare_cores.h"

#include <algorithm>
#include <array>
#include <fstream>
#include <sstream>
#include <unistd.h>

namespace gradwire {
namespace {

/// A cgroup that reaches its quota has all of its threads stopped, so a margin stays unused.
constexpr double kUsableQuota = 0.9;
/// Other processes see the same idle cores, so the estimate rises slowly. It falls at once.
constexpr double kRiseWeight = 0.25;

std::map<unsigned, double> idle_seconds(const std::filesystem::path& root) {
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
    if (ticks[3] > 0) seconds[core] = (ticks[3] + ticks[4]) / ticks_per_s;
  }
  return seconds;
}

double cgroup_seconds(const std::filesystem::path& cgroup) {
  std::string name;
  double count = 0;
  if (std::ifstream(cgroup / "cpu.stat") >> name >> count && name == "usage_usec")
    return count / 1e6;
  return std::ifstream(cgroup / "cpuacct.usage") >> count ? count / 1e9 : 0;
}

}  // namespace

CpuUsage read_cpu_usage(double own_s, const std::filesystem::path& root) {
  const std::optional<CpuQuota> quota = cpu_quota(root);
  return {
      .time = std::chrono::steady_clock::now(),
      .idle_s = idle_seconds(root),
      .cores = cores_of_process(),
      .quota = quota ? std::optional(quota->cores) : std::nullopt,
      .cgroup_s = quota ? cgroup_seconds(quota->cgroup) : 0,
      .own_s = own_s,
  };
}

double SpareCores::update(CpuUsage usage) {
  const double seconds = std::chrono::duration<double>(usage.time - last_.time).count();
  double unused = 0;
  for (const unsigned core : usage.cores) {
    const bool is_known = usage.idle_s.contains(core) && last_.idle_s.contains(core);
    unused += is_known ? (usage.idle_s[core] - last_.idle_s[core]) / seconds : 1;
  }
  auto limit = static_cast<double>(usage.cores.size());
  if (usage.quota) {
    const double used = (usage.cgroup_s - last_.cgroup_s) / seconds;
    unused = std::min(unused, kUsableQuota * *usage.quota - used);
    limit = std::min(limit, *usage.quota);
  }
  const double own = (usage.own_s - last_.own_s) / seconds;
  const double spare = std::max(std::min(own + unused, limit - 1), 0.0);
  const double before = estimate_.value_or(spare);
  last_ = std::move(usage);
  return estimate_.emplace(std::min(spare, before + kRiseWeight * (spare - before)));
}

}  // namespace gradwire
