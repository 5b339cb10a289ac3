// How many threads the plugin may use unless GRADWIRE_NCCL_THREADS says so.
#pragma once

#include "base/threads/cpu_limits.h"

namespace gradwire::nccl {

/// Returns the limit, including NCCL's proxy thread, for one of `ranks` on this node. It exceeds an
/// even share of the cores, because few of the ranks carry the node's traffic. The WorkerPool uses
/// only as many of these threads as it finds spare cores. NCCL's socket transport would run
/// `helper_threads` for each connection.
unsigned default_thread_count(const CpuLimits& limits, int ranks, unsigned helper_threads = 0);

}  // namespace gradwire::nccl
