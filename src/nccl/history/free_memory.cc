#include "nccl/history/free_memory.h"

#include <algorithm>
#include <fstream>
#include <limits>
#include <map>

#include "base/cgroups.h"

namespace gradwire::nccl::history {
namespace {

/// Reads lines that start with a name and a number.
std::map<std::string, std::int64_t> read_statistics(const std::filesystem::path& path) {
  std::map<std::string, std::int64_t> values;
  std::ifstream file(path);
  for (std::string name; file >> name && file >> values[name];)
    file.ignore(std::numeric_limits<std::streamsize>::max(), '\n');
  return values;
}

/// A missing file and the word "max" give `otherwise`.
std::int64_t read_number(const std::filesystem::path& path, std::int64_t otherwise) {
  std::int64_t value = 0;
  return std::ifstream(path) >> value ? value : otherwise;
}

}  // namespace

FreeMemory free_memory(const std::filesystem::path& root) {
  auto node = read_statistics(root / "proc/meminfo");
  const std::int64_t node_total = 1024 * node["MemTotal:"];
  FreeMemory memory{.available = 1024 * node["MemAvailable:"], .total = node_total};
  for (const std::filesystem::path& group : cgroup_folders("memory", root)) {
    // In each pair of names, the first is that of cgroup version 2 and the second that of
    // version 1.
    std::int64_t limit = read_number(group / "memory.high", node_total);
    for (const char* const name : {"memory.max", "memory.limit_in_bytes"})
      limit = std::min(limit, read_number(group / name, node_total));
    if (limit >= node_total) continue;
    const std::int64_t used =
        read_number(group / "memory.current", 0) + read_number(group / "memory.usage_in_bytes", 0);
    auto statistics = read_statistics(group / "memory.stat");
    const std::int64_t cache =
        std::max(statistics["active_file"] + statistics["inactive_file"],
                 statistics["total_active_file"] + statistics["total_inactive_file"]);
    memory.available = std::clamp<std::int64_t>(limit - used + cache, 0, memory.available);
    memory.total = std::min(memory.total, limit);
  }
  return memory;
}

}  // namespace gradwire::nccl::history
