// What the holder of a CheckpointLock does with the temporary files of others.
#pragma once

#include <filesystem>

namespace gradwire::staging {

inline constexpr const char* kLockFileName = ".gradwire-lock";

/// Removes the temporary files that are abandoned, and returns whether there were any.
/// `is_exclusive` says that other writers are kept out of the folder. Its direct subfolders are
/// then searched too.
bool sweep_folder(const std::filesystem::path& folder, bool is_exclusive);

}  // namespace gradwire::staging
