// Replaces several files of a folder in one step; docs/spec/store-format.md describes how.
// Exchanging the folder itself would break bind mounts of it. Both functions need its lock.
#pragma once

#include <filesystem>
#include <utility>
#include <vector>

namespace gradwire::staging {

/// Each pair has a temporary file and the path that it gets.
using Replacements = std::vector<std::pair<std::filesystem::path, std::filesystem::path>>;

/// `obsolete` is removed once the new files are in place.
void switch_files(const std::filesystem::path& folder, const Replacements& files,
                  const std::vector<std::filesystem::path>& obsolete);

/// Completes an interrupted switch if it was committed, and otherwise undoes it.
void finish_switch(const std::filesystem::path& folder);

}  // namespace gradwire::staging
