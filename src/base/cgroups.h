// Finds the cgroups that limit this process.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

namespace gradwire {

/// Returns the folders of the process's cgroup and of its ancestors, for version 1 or 2. Some may
/// not exist. `root` stands in for "/" in tests.
std::vector<std::filesystem::path> cgroup_folders(const std::string& controller,
                                                  const std::filesystem::path& root);

}  // namespace gradwire
