// The Slurm job to which this process belongs, as far as it runs on this node.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

namespace gradwire {

struct SlurmJob {
  std::string id;
  /// What --mem, --mem-per-cpu or --mem-per-gpu allow on this node, or 0 for no limit.
  std::int64_t memory_bytes = 0;
  std::string configuration;  ///< the path in SLURM_CONF, if any
};

/// Reads the environment.
SlurmJob slurm_job();

/// Returns whether the cluster ends a job that exceeds its memory, which by default it does not.
/// Returns nothing if its configuration does not tell. `root` stands in for "/" in tests.
std::optional<bool> enforces_memory(const SlurmJob& job, const std::filesystem::path& root);

struct SlurmProcesses {
  std::vector<int> ids;
  /// If Slurm's daemons are hidden, the ids are only those of this process and its descendants.
  bool is_whole_job = false;
};

/// `root` stands in for "/" in tests.
SlurmProcesses slurm_processes(const SlurmJob& job, const std::filesystem::path& root);

}  // namespace gradwire
