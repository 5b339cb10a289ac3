// The CPU quota that Linux control groups impose on this process.
#pragma once

#include <filesystem>
#include <optional>

namespace gradwire {

/// Returns the smallest quota, in cores, of the process's cgroup and its ancestors, for version 1
/// or 2. `root` stands in for "/" in tests.
std::optional<double> cpu_quota(const std::filesystem::path& root = "/");

}  // namespace gradwire
