// gradwire nccl --rehearse: a job on one machine whose GPUs NCCL treats as separate nodes.
#pragma once

#include <functional>

#include "commands/nccl_variables.h"

namespace gradwire::cli {

/// Returns the variables that leave NCCL no path between GPUs but its sockets. They are the same
/// with and without the plugin, so that NCCL sums in the same order.
Variables socket_only_variables();

/// Calls `start` in a child process, prints the summary of the job that it starts, and ends as the
/// job has ended.
int rehearse(const std::function<int()>& start);

}  // namespace gradwire::cli
