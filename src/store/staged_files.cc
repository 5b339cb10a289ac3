#include <algorithm>
#include <fcntl.h>
#include <set>
#include <unistd.h>

#include "base/fail.h"
#include "gradwire/staging.h"
#include "store/file_switch.h"

namespace gradwire::staging {

namespace fs = std::filesystem;

bool StagedFiles::Entry::is_intact() const {
  struct stat found = {};
  return ::stat(temporary.c_str(), &found) == 0 && found.st_ino == status.st_ino &&
         found.st_size == status.st_size;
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

void StagedFiles::commit(bool is_atomic) {
  Replacements replaced;
  Replacements added;
  for (const Entry& entry : entries_) {
    if (!entry.is_intact())
      fail(ErrorKind::io, "another program is writing {} too", entry.path.string());
    std::error_code error;
    (fs::exists(entry.path, error) ? replaced : added).emplace_back(entry.temporary, entry.path);
  }
  if (replaced.size() == 1) {
    move_into_place(replaced[0].first, replaced[0].second, is_atomic);
  } else if (!replaced.empty() && (folder_.empty() || !switch_files(folder_, replaced))) {
    for (const auto& [temporary, path] : replaced) fs::remove(path);
    added.insert(added.begin(), replaced.begin(), replaced.end());
  }
  if (!replaced.empty()) flush_folders();
  for (const auto& [temporary, path] : added) move_into_place(temporary, path, is_atomic);
  if (!added.empty()) flush_folders();
  for (Entry& entry : entries_) entry.temporary.clear();
  discard();
}

void StagedFiles::discard() noexcept {
  for (const Entry& entry : std::exchange(entries_, {})) {
    if (entry.is_intact()) ::unlink(entry.temporary.c_str());
    if (entry.lock >= 0) ::close(entry.lock);
  }
}

void StagedFiles::flush_folders() const {
  std::set<fs::path> folders;
  for (const Entry& entry : entries_) folders.insert(entry.path.parent_path());
  for (const fs::path& folder : folders) flush_folder(folder);
}

}  // namespace gradwire::staging
