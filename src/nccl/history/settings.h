// The settings of a process's histories.
#pragma once

#include <chrono>
#include <functional>
#include <optional>
#include <string>

#include "nccl/history/free_memory.h"

namespace gradwire::nccl::history {

struct Settings {
  /// For all ranks of the node. 0 turns the history off; the default follows the free memory.
  std::optional<std::int64_t> budget_bytes = std::nullopt;
  /// Processes share a budget through files whose paths start like this. If it is empty, or they
  /// cannot be created, the budget is divided by `ranks_on_node`.
  std::string shared_path = {};  // NOLINT(*-redundant-member-init): for designated initializers
  int ranks_on_node = 1;
  std::function<FreeMemory()> read_free_memory = [] { return free_memory(); };
  /// The free memory and the peers' notices are read at least this often.
  std::chrono::milliseconds check_interval{100};
  /// Blocks that are not sent any more stay for at least this long, unless memory is short.
  std::chrono::seconds lifetime{300};
};

/// Reads GRADWIRE_NCCL_HISTORY. Throws Error(invalid_argument) for a bad value.
Settings read_settings(int ranks_on_node);

}  // namespace gradwire::nccl::history
