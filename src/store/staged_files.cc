#include <algorithm>
#include <fcntl.h>
#include <set>
#include <unistd.h>

#include "base/fail.h"
#include "gradwire/model_folder.h"
#include "gradwire/staging.h"
#include "store/file_switch.h"
#include "store/system_calls.h"

namespace gradwire::staging {
namespace {

namespace fs = std::filesystem;

bool is_within_mount(const fs::path& folder, const fs::path& path) {
  const fs::path relative = path.lexically_relative(folder);
  if (folder.empty() || relative.empty() || relative == "." || *relative.begin() == "..")
    return false;
  fs::path parent = folder;
  return std::ranges::none_of(relative.parent_path(), [&](const fs::path& component) {
    return is_mount_point(parent /= component);
  });
}

/// Finds the lasting reasons for which a rename fails, while nothing has changed yet.
void check_replaceable(const fs::path& path) {
  if (is_mount_point(path)) {
    fail(ErrorKind::io,
         "cannot replace {}, which is mounted into its folder; mount the whole folder instead",
         path.string());
  }
  const std::optional<struct stat> file = staging::status_of(path);
  const std::optional<struct stat> folder = staging::status_of(path.parent_path() / ".");
  if (!file || !folder || fs::is_symlink(path)) return;
  if (S_ISDIR(file->st_mode)) fail_to_write(path, EISDIR);
  const uid_t user = ::geteuid();
  const bool is_protected = (folder->st_mode & 01000U) != 0 && user != 0 && user != file->st_uid &&
                            user != folder->st_uid;
  const bool is_immutable = ::access(path.c_str(), W_OK) != 0 && errno == EPERM;
  if (is_protected || is_immutable) fail_to_write(path, EPERM);
}

}  // namespace

bool StagedFiles::Entry::is_intact() const {
  struct stat found = {};
  return ::stat(temporary.c_str(), &found) == 0 && found.st_ino == status.st_ino &&
         found.st_size == status.st_size;
}

void StagedFiles::Entry::discard() const noexcept {
  if (is_intact()) ::unlink(temporary.c_str());
  if (lock >= 0) ::close(lock);
}

void StagedFiles::add(const fs::path& temporary, const fs::path& path, int descriptor) {
  constexpr std::size_t kMostLocks = 128;  // This is well below the usual limits on open files.
  entries_.push_back({.temporary = temporary, .path = path});
  ::fstat(descriptor, &entries_.back().status);
  // NOLINTNEXTLINE(cppcoreguidelines-pro-type-vararg): POSIX declares it so.
  if (entries_.size() <= kMostLocks) entries_.back().lock = ::fcntl(descriptor, F_DUPFD_CLOEXEC, 0);
}

bool StagedFiles::has_temporary(const fs::path& path) const {
  return std::ranges::find(entries_, path, &Entry::temporary) != entries_.end();
}

std::vector<std::pair<fs::path, std::string>> StagedFiles::spare_mounted() {
  std::vector<std::pair<fs::path, std::string>> warnings;
  for (auto entry = entries_.begin(); entry != entries_.end();) {
    if (versioning::LocalModel().is_other_weights(entry->path) || !is_mount_point(entry->path)) {
      ++entry;
      continue;
    }
    warnings.emplace_back(
        entry->path, "it is mounted into the folder, so it stays, although the version differs");
    entry->discard();
    entry = entries_.erase(entry);
  }
  return warnings;
}

void StagedFiles::commit(bool is_atomic) {
  Replacements switched;
  Replacements renamed;
  for (const Entry& entry : entries_) {
    if (!status_of(entry.temporary) || !entry.is_intact())
      fail(ErrorKind::io, "another program is writing {} too", entry.path.string());
    const bool is_switched = is_within_mount(folder_, entry.path);
    if (is_switched || entries_.size() > 1) check_replaceable(entry.path);
    (is_switched ? switched : renamed).emplace_back(entry.temporary, entry.path);
  }
  std::ranges::for_each(obsolete_, check_replaceable);
  if (switched.size() > 1 || !obsolete_.empty()) {
    switch_files(folder_, switched, obsolete_);
  } else {
    renamed.insert(renamed.begin(), switched.begin(), switched.end());
  }
  std::set<fs::path> folders;
  for (const auto& [temporary, path] : renamed) {
    move_into_place(temporary, path, is_atomic);
    folders.insert(path.parent_path());
  }
  for (const fs::path& folder : folders) flush_folder(folder);
  for (Entry& entry : entries_) entry.temporary.clear();
  discard();
}

void StagedFiles::discard() noexcept {
  for (const Entry& entry : std::exchange(entries_, {})) entry.discard();
  obsolete_.clear();
}

}  // namespace gradwire::staging
