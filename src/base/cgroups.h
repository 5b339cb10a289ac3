// Finds the cgroups that limit this process.
#pragma once

#include <filesystem>
#include <fstream>
#include <string>
#include <vector>

namespace gradwire {

/// Returns the folders of the process's cgroup and of its ancestors, for version 1 or 2. Some may
/// not exist. `root` stands in for "/" in tests.
inline std::vector<std::filesystem::path> cgroup_folders(const std::string& controller,
                                                         const std::filesystem::path& root) {
  std::vector<std::filesystem::path> folders;
  std::ifstream memberships(root / "proc/self/cgroup");
  for (std::string line; std::getline(memberships, line);) {
    // A line is "ID:CONTROLLERS:PATH". Version 2 lists no controllers.
    const std::size_t first = line.find(':');
    const std::size_t second = line.find(':', first + 1);
    if (second == std::string::npos) continue;
    const std::string listed = line.substr(first + 1, second - first - 1);
    if (!listed.empty() && ("," + listed + ",").find("," + controller + ",") == std::string::npos)
      continue;
    // A container may see its own cgroup at the mount point, so the walk goes all the way up.
    const std::filesystem::path mount = root / "sys/fs/cgroup" / (listed.empty() ? "" : controller);
    for (auto group = std::filesystem::path(line.substr(second + 1)).relative_path();;
         group = group.parent_path()) {
      folders.push_back(mount / group);
      if (group.empty()) break;
    }
  }
  return folders;
}

}  // namespace gradwire
