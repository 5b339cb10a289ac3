#include "base/memory_limits.h"

#include <algorithm>
#include <array>
#include <bitset>
#include <fstream>
#include <map>
#include <optional>
#include <sstream>
#include <unistd.h>

#include <sys/resource.h>
#include <sys/syscall.h>

#include "base/cgroups.h"
#include "base/formatted.h"

namespace gradwire {
namespace {

using NumaNodes = std::bitset<1024>;

/// Reads lines that have a name and a number after the first `skipped_words`.
std::map<std::string, std::int64_t> read_statistics(const std::filesystem::path& path,
                                                    int skipped_words = 0) {
  std::map<std::string, std::int64_t> values;
  std::ifstream file(path);
  for (std::string name; file >> name; std::getline(file, name)) {
    for (int i = 0; i < skipped_words; ++i) file >> name;
    file >> values[name];
  }
  return values;
}

/// A missing file and the word "max" give `otherwise`.
std::int64_t read_cgroup_number(const std::filesystem::path& path, std::int64_t otherwise) {
  std::int64_t value = 0;
  return std::ifstream(path) >> value ? value : otherwise;
}

enum class StatmColumn : std::uint8_t { mapped = 0, resident = 1, data = 5 };

std::int64_t process_bytes(const std::filesystem::path& process, StatmColumn column) {
  std::ifstream file(process / "statm");
  std::int64_t pages = 0;
  for (int i = 0; i <= static_cast<int>(column); ++i) file >> pages;
  return pages * ::sysconf(_SC_PAGESIZE);
}

MemoryLimit node_limit(const std::filesystem::path& root) {
  auto kibibytes = read_statistics(root / "proc/meminfo");
  const std::int64_t physical = std::max(::sysconf(_SC_PHYS_PAGES), 0L) * ::sysconf(_SC_PAGESIZE);
  return {
      .total = kibibytes.contains("MemTotal:") ? 1024 * kibibytes["MemTotal:"] : physical,
      .available = 1024 * kibibytes["MemAvailable:"],
      .scope = "node",
  };
}

/// Version 1 states only the sum of a group's kernel memory. This returns the part that is
/// reclaimable slab even if all of the node's unreclaimable slab, stacks and page tables belong to
/// the group.
std::int64_t reclaimable_slab_of_version_1(const std::filesystem::path& group,
                                           const std::filesystem::path& root) {
  std::int64_t bytes = read_cgroup_number(group / "memory.kmem.usage_in_bytes", 0);
  if (bytes == 0) return 0;
  auto kibibytes = read_statistics(root / "proc/meminfo");
  for (const char* const name :
       {"SUnreclaim:", "KernelStack:", "PageTables:", "SecPageTables:", "Percpu:", "VmallocUsed:"})
    bytes -= 1024 * kibibytes[name];
  return std::max<std::int64_t>(std::min(bytes, 1024 * kibibytes["SReclaimable:"]), 0);
}

// In each pair of names, the first is that of cgroup version 2 and the second that of version 1.
std::optional<MemoryLimit> cgroup_limit(const std::filesystem::path& group, std::int64_t node_total,
                                        const std::filesystem::path& root) {
  std::int64_t total = read_cgroup_number(group / "memory.high", INT64_MAX);
  for (const char* const name : {"memory.max", "memory.limit_in_bytes"})
    total = std::min(total, read_cgroup_number(group / name, INT64_MAX));
  // Version 1 states the limits of the ancestors that a container hides above its mount point.
  // Only the real root, which has none, has a release agent.
  const bool may_inherit = !group.has_filename() &&
                           ::access((group / "memory.limit_in_bytes").c_str(), F_OK) == 0 &&
                           ::access((group / "release_agent").c_str(), F_OK) != 0;
  // LXCFS shows a container's limit as the memory of its node, so an equal limit counts.
  if (total > node_total && !may_inherit) return std::nullopt;
  auto statistics = read_statistics(group / "memory.stat");
  if (may_inherit && statistics.contains("hierarchical_memory_limit"))
    total = std::min(total, statistics["hierarchical_memory_limit"]);
  if (total > node_total) return std::nullopt;
  const std::int64_t used = read_cgroup_number(group / "memory.current", 0) +
                            read_cgroup_number(group / "memory.usage_in_bytes", 0);
  const std::int64_t cache =
      std::max(statistics["active_file"] + statistics["inactive_file"],
               statistics["total_active_file"] + statistics["total_inactive_file"]);
  // A loader of many small files leaves gigabytes of dentries and inodes, which Linux frees on
  // demand.
  const std::int64_t slab =
      std::max(statistics["slab_reclaimable"], reclaimable_slab_of_version_1(group, root));
  return MemoryLimit{
      .kind = MemoryLimit::Kind::cgroup,
      .total = total,
      .available = total - used + cache + slab,
      .scope = "cgroup",
      .folder = group,
  };
}

/// Reads a list such as "0-1,3" from the line that starts with `label`.
NumaNodes read_numa_nodes(const std::filesystem::path& path, const std::string& label = "") {
  NumaNodes nodes;
  std::ifstream file(path);
  for (std::string line; std::getline(file, line);) {
    if (!line.starts_with(label)) continue;
    std::istringstream list(line.substr(label.size()));
    for (std::size_t first = 0; list >> first; list.ignore()) {
      std::size_t last = first;
      if (list.peek() == '-') list.ignore() >> last;
      for (std::size_t node = first; node <= last && node < nodes.size(); ++node) nodes.set(node);
    }
  }
  return nodes;
}

/// Returns the nodes of `numactl --membind`, or all.
NumaNodes numa_nodes_of_policy() {
#ifdef SYS_get_mempolicy
  constexpr unsigned kBind = 2;
  constexpr unsigned kModeMask = 0xFF;
  unsigned mode = 0;
  std::array<std::uint64_t, NumaNodes().size() / 64> words{};
  // NOLINTNEXTLINE(*-vararg): glibc has no wrapper.
  if (::syscall(SYS_get_mempolicy, &mode, words.data(), NumaNodes().size(), nullptr, 0UL) == 0 &&
      (mode & kModeMask) == kBind) {
    NumaNodes nodes;
    for (std::size_t i = 0; i < words.size(); ++i) nodes |= NumaNodes(words[i]) << (64 * i);
    return nodes;
  }
#endif
  return ~NumaNodes();
}

std::optional<MemoryLimit> numa_limit(const std::filesystem::path& root) {
  const std::filesystem::path folder = root / "sys/devices/system/node";
  const NumaNodes all = read_numa_nodes(folder / "has_memory");
  if (all.count() < 2) return std::nullopt;
  const NumaNodes of_cpuset = read_numa_nodes(root / "proc/self/status", "Mems_allowed_list:");
  const NumaNodes allowed = all & numa_nodes_of_policy() & (of_cpuset.any() ? of_cpuset : all);
  if (allowed == all || allowed.none()) return std::nullopt;
  MemoryLimit limit{.kind = MemoryLimit::Kind::numa, .scope = "numa"};
  for (std::size_t node = 0; node < allowed.size(); ++node) {
    if (!allowed[node]) continue;
    auto kibibytes = read_statistics(folder / formatted("node{}/meminfo", node), 2);
    limit.total += 1024 * kibibytes["MemTotal:"];
    for (const char* const name : {"MemFree:", "Active(file):", "Inactive(file):", "SReclaimable:"})
      limit.available += 1024 * kibibytes[name];
    limit.scope += formatted(" {}", node);
  }
  return limit;
}

std::optional<MemoryLimit> resource_limit(decltype(RLIMIT_AS) resource, StatmColumn usage,
                                          const std::filesystem::path& root) {
  rlimit limit{};
  if (::getrlimit(resource, &limit) != 0 || limit.rlim_cur > INT64_MAX / 2) return std::nullopt;
  const auto total = static_cast<std::int64_t>(limit.rlim_cur);
  return MemoryLimit{
      .kind = MemoryLimit::Kind::address_space,
      .total = total,
      .available = total - process_bytes(root / "proc/self", usage),
  };
}

}  // namespace

std::vector<MemoryLimit> MemoryLimitReader::read() {
  if (const auto now = std::chrono::steady_clock::now(); now >= next_search_) {
    next_search_ = now + std::chrono::seconds(3);
    cgroups_ = cgroup_folders("memory", root_);
    job_processes_.clear();
  }
  std::vector<MemoryLimit> limits{node_limit(root_)};
  const auto add = [&](std::optional<MemoryLimit> limit) {
    if (!limit) return;
    limit->available = std::max<std::int64_t>(std::min(limit->available, limit->total), 0);
    limits.push_back(std::move(*limit));
  };
  for (const std::filesystem::path& group : cgroups_)
    add(cgroup_limit(group, limits[0].total, root_));
  // A visible cgroup that enforces Slurm's limit also measures the usage better.
  const std::int64_t of_slurm = job_.memory_bytes;
  if (of_slurm > 0 && of_slurm < std::ranges::min(limits, {}, &MemoryLimit::total).total) {
    add(MemoryLimit{
        .kind = MemoryLimit::Kind::slurm,
        .total = of_slurm,
        .available = of_slurm - slurm_usage(),
        .scope = "slurm " + job_.id,
        .is_enforced = is_slurm_enforced_,
    });
  }
  add(numa_limit(root_));
  add(resource_limit(RLIMIT_AS, StatmColumn::mapped, root_));
  add(resource_limit(RLIMIT_DATA, StatmColumn::data, root_));
  return limits;
}

// Where Slurm polls, it adds up the resident memory of the job's processes.
std::int64_t MemoryLimitReader::slurm_usage() {
  if (job_processes_.empty()) {
    SlurmProcesses found = slurm_processes(job_, root_);
    job_processes_ = std::move(found.ids);
    sees_whole_job_ = found.is_whole_job;
  }
  std::int64_t bytes = 0;
  for (const int process : job_processes_)
    bytes += process_bytes(root_ / "proc" / std::to_string(process), StatmColumn::resident);
  return sees_whole_job_ ? bytes : bytes * ranks_on_node_;
}

std::uint64_t available_memory() {
  const std::vector<MemoryLimit> limits = MemoryLimitReader().read();
  std::int64_t bytes = limits[0].available > 0 ? limits[0].available : limits[0].total;
  for (const MemoryLimit& limit : limits) {
    if (limit.kind == MemoryLimit::Kind::cgroup ||
        (limit.kind == MemoryLimit::Kind::slurm && limit.is_enforced != false))
      bytes = std::min(bytes, limit.available);
  }
  return static_cast<std::uint64_t>(bytes);
}

}  // namespace gradwire
