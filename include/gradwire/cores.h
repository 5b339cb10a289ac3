// How many cores a process may keep busy.
#pragma once

namespace gradwire {

/// Returns the number of cores in the calling thread's CPU mask, or fewer if a cgroup's CPU quota
/// allows less. It is at least 1. Ranks that share a mask or a cgroup must divide the result.
int usable_cores();

}  // namespace gradwire
