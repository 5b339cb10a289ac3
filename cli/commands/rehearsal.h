// gradwire nccl --rehearse: a job on one machine that NCCL treats as two nodes.
#pragma once

#include <functional>

#include "commands/nccl_variables.h"

namespace gradwire::cli {

/// Returns the variables that leave NCCL no path between GPUs but its sockets, and let the ranks
/// form two nodes: src/nccl/selection/rehearsal_node.h. They are the same with and without the
/// plugin, so that NCCL sums in the same order.
Variables rehearsal_variables();

/// Warns if /dev/shm may be too small even for two GPUs. This is for a run without a summary.
void warn_of_small_shared_memory();

/// Calls `start` in a child process, prints the summary of the job that it starts, and ends as the
/// job has ended.
int rehearse(const std::function<int()>& start);

}  // namespace gradwire::cli
