// Which processes of a node form one job: docs/reference/nccl.md.
#pragma once

#include <cstdint>
#include <string>

namespace gradwire::nccl {

struct JobIdentity {
  /// Processes with different keys never belong to the same job.
  std::uint64_t key = 0;
  /// If this is set, other jobs have the same key, and only their communicators tell them apart.
  bool needs_shared_communicator = false;
  /// The launcher's variables that name the job, as NAME=VALUE. It is empty if there are none.
  std::string launcher;
};

/// Uses the launcher's variables, or else the communicators, or else the parent process. NCCL tells
/// this plugin its communicators from release 2.28 on.
JobIdentity identify_job(bool knows_communicators);

}  // namespace gradwire::nccl
