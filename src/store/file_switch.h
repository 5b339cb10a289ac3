// Replaces several files of a folder in one step. Each first becomes a symbolic link to its old
// content through .gradwire-switch/current. One rename points that at the new contents, and the
// links become files again. Exchanging the folder itself would break bind mounts of it.
#pragma once

#include <filesystem>
#include <utility>
#include <vector>

namespace gradwire::staging {

/// Each pair has a temporary file and the path that it gets.
using Replacements = std::vector<std::pair<std::filesystem::path, std::filesystem::path>>;

/// Needs the folder's lock. Returns false, and changes nothing, if the files cannot be linked.
bool switch_files(const std::filesystem::path& folder, const Replacements& files);

/// Turns the links that an interrupted switch has left into files. Needs the folder's lock.
void finish_switch(const std::filesystem::path& folder);

}  // namespace gradwire::staging
