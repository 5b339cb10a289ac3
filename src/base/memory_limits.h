// The limits on this process's memory, and how much each of them still allows.
#pragma once

#include <chrono>
#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "base/slurm_job.h"

namespace gradwire {

struct MemoryLimit {
  enum class Kind : std::uint8_t { node, cgroup, slurm, numa, address_space };

  Kind kind = Kind::node;
  std::int64_t total = 0;      ///< in bytes
  std::int64_t available = 0;  ///< in bytes, including the page cache and reclaimable slab
  // NOLINTBEGIN(*-redundant-member-init): for designated initializers
  /// Processes share a limit if its scope and its folder are the same. Only cgroups have a folder,
  /// and a limit on a single process has no scope.
  std::string scope = {};
  std::filesystem::path folder = {};
  // NOLINTEND(*-redundant-member-init)
  /// Slurm states a limit even if nothing enforces it. This is empty where that is unknown.
  std::optional<bool> is_enforced = true;
};

class MemoryLimitReader {
 public:
  /// `root` stands in for "/" in tests.
  explicit MemoryLimitReader(int ranks_on_node = 1, std::filesystem::path root = "/")
      : ranks_on_node_(ranks_on_node), root_(std::move(root)) {}

  /// Returns the node's memory and every further limit. If the node's free memory cannot be read,
  /// none counts as available.
  std::vector<MemoryLimit> read();

 private:
  std::int64_t slurm_usage();

  int ranks_on_node_;
  std::filesystem::path root_;
  /// read() may run in the background, where it is not safe to look at the environment.
  SlurmJob job_ = slurm_job();
  std::optional<bool> is_slurm_enforced_ =
      job_.memory_bytes > 0 ? enforces_memory(job_, root_) : std::nullopt;
  // These take long to find and rarely change, so they are kept for a few seconds.
  std::vector<std::filesystem::path> cgroups_;
  std::vector<int> job_processes_;
  bool sees_whole_job_ = false;
  std::chrono::steady_clock::time_point next_search_;
};

/// Returns the bytes that the ranks on this node can still take together, within the node's memory,
/// their cgroups and Slurm's limit. The page cache counts as available. A NUMA binding and `ulimit`
/// are left out, since they apply to single ranks. Without /proc, it is the physical memory.
std::uint64_t available_memory();

}  // namespace gradwire
