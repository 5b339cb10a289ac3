#include "store/file_switch.h"

#include <chrono>
#include <thread>

#include "gradwire/staging.h"

namespace gradwire::staging {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kSwitchName = ".gradwire-switch";  // It counts as a temporary name.

fs::path link_target(const fs::path& relative) {
  return (fs::path(kSwitchName) / "current" / relative).lexically_relative(relative.parent_path());
}

/// Flushes `folder`, and those of its subfolders that `tree` has too.
void flush_like(const fs::path& tree, const fs::path& folder) {
  for (const auto& entry : fs::recursive_directory_iterator(tree)) {
    const fs::path path = folder / entry.path().lexically_relative(tree);
    if (fs::is_directory(fs::symlink_status(path))) flush_folder(path);
  }
  flush_folder(folder);
}

bool link_old_files(const fs::path& folder, const Replacements& files) {
  std::error_code error;
  for (const auto& [temporary, path] : files) {
    const fs::path old = folder / kSwitchName / "old" / path.lexically_relative(folder);
    fs::create_directories(old.parent_path());
    if (fs::is_symlink(path)) {
      fs::create_symlink(fs::canonical(path), old, error);
    } else {
      fs::create_hard_link(path, old, error);
    }
    if (error) break;
  }
  if (!error) fs::create_symlink("old", folder / kSwitchName / "current", error);
  if (error.value() == ENOSPC || error.value() == EDQUOT)
    throw fs::filesystem_error("cannot write", folder, error);
  return !error;
}

void switch_to_new_files(const fs::path& folder, const Replacements& files) {
  const fs::path work = folder / kSwitchName;
  const auto point = [&](const fs::path& path, const fs::path& target) {
    fs::create_symlink(target, work / "next");
    fs::rename(work / "next", path);
  };
  for (const auto& [temporary, path] : files) {
    const fs::path staged = work / "new" / path.lexically_relative(folder);
    fs::create_directories(staged.parent_path());
    fs::rename(temporary, staged);
  }
  flush_like(work, work);
  flush_folder(folder);
  for (const auto& [temporary, path] : files)
    point(path, link_target(path.lexically_relative(folder)));
  flush_like(work / "new", folder);
  point(work / "current", "new");
  flush_folder(work);
}

}  // namespace

bool switch_files(const fs::path& folder, const Replacements& files) try {
  const bool has_links = link_old_files(folder, files);
  if (has_links) switch_to_new_files(folder, files);
  finish_switch(folder);
  return has_links;
} catch (const fs::filesystem_error&) {
  finish_switch(folder);
  throw;
}

void finish_switch(const fs::path& folder) {
  const fs::path work = folder / kSwitchName;
  const fs::path current = work / "current";
  std::error_code error;
  if (!fs::is_directory(fs::symlink_status(work, error))) return;
  if (fs::exists(current)) {
    fs::remove(work / "next");
    for (const fs::path& file : fs::recursive_directory_iterator(current)) {
      const fs::path relative = file.lexically_relative(current);
      if (fs::read_symlink(folder / relative, error) != link_target(relative)) continue;
      fs::create_hard_link(file, work / "next");
      fs::rename(work / "next", folder / relative);
    }
    flush_like(current, folder);
    // A reader that was preempted inside open() may still be following one of the links.
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
  // NFS keeps a removed file in its folder while it is open, so the next writer may have to finish.
  fs::remove_all(work / "old", error);
  fs::remove_all(current);
  fs::remove_all(work / "new", error);
  fs::remove_all(work, error);
}

}  // namespace gradwire::staging
