// How many cores a process may keep busy.
#pragma once

namespace gradwire {

/// Returns this process's share, at least 1, of the cores that its CPU mask and its cgroup's quota
/// allow. `ranks` processes on this machine share those, except for a mask that is narrower than
/// their launcher's: it has then bound each rank to its own cores.
int usable_cores(int ranks = 1);

}  // namespace gradwire
