// The settings of a process's histories.
#pragma once

#include <chrono>
#include <functional>
#include <optional>
#include <string>

#include "base/memory_limits.h"

namespace gradwire::nccl::history {

struct Settings {
  /// For the job's ranks on the node. 0 turns the history off; the default follows free memory.
  std::optional<std::int64_t> budget_bytes = std::nullopt;
  /// Processes that name the same node share its limits. Without a name, or if they cannot find
  /// each other, each budget is divided by `ranks_on_node`.
  std::optional<std::string> node = std::nullopt;
  int ranks_on_node = 1;
  /// Returns at least one limit.
  std::function<std::vector<MemoryLimit>()> read_limits = [] { return MemoryLimitReader().read(); };
  /// The free memory and the peers' notices are read at least this often.
  std::chrono::milliseconds check_interval{100};
  /// Blocks that are not sent any more stay for at least this long, unless memory is short.
  std::chrono::seconds lifetime{300};
};

/// Reads GRADWIRE_NCCL_HISTORY. Throws Error(invalid_argument) for a bad value.
Settings read_settings(int ranks_on_node);

/// Returns the limit that sets this job apart from others on the node. Of equal cgroups, such as
/// Slurm's for a job, its step and each task, that is the outermost.
const MemoryLimit& limit_of_job(const std::vector<MemoryLimit>& limits);

}  // namespace gradwire::nccl::history
