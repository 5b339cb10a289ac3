#include "store/temporary_file.h"

#include <cerrno>
#include <cstdio>
#include <ctime>
#include <fcntl.h>
#include <filesystem>
#include <unistd.h>

#include <sys/file.h>
#include <sys/stat.h>

#include "base/formatted.h"
#include "gradwire/hash.h"
#include "gradwire/staging.h"
#include "store/system_calls.h"

namespace gradwire::staging {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kTemporaryPrefix = ".gradwire-";
constexpr std::size_t kTemporaryDigits = 6;

fs::path temporary_path(const fs::path& path, const std::string& owner, unsigned attempt) {
  const std::string key = formatted("{}{}/{}", owner, path.filename().string(), attempt);
  const std::uint64_t hash = xxh3_64(std::vector<std::uint8_t>(key.begin(), key.end()));
  return path.parent_path() / formatted("{}{:06x}", kTemporaryPrefix, hash & 0xffffffU);
}

/// What to do with a file whose lock cannot be tested.
enum class InDoubt { keep, remove_private, remove };

bool remove_unless_locked(const std::string& path, InDoubt in_doubt) {
  // NFS locks only files that are open for writing, but a leftover may be read-only.
  OpenFile file(open_without_link(path, O_RDWR));
  if (!file && errno == EACCES) file = OpenFile(open_without_link(path, O_RDONLY));
  if (!file) return errno == EACCES && in_doubt != InDoubt::keep && ::unlink(path.c_str()) == 0;
  const bool is_free = ::flock(file.get(), LOCK_EX | LOCK_NB) == 0 ||
                       (errno != EWOULDBLOCK && in_doubt == InDoubt::remove);
  return is_free && is_open_at(file.get(), path) && ::unlink(path.c_str()) == 0;
}

bool is_temporary_file(const fs::path& path) {
  const std::string name = path.filename();
  return name.starts_with(kTemporaryPrefix) &&
         name.size() == kTemporaryPrefix.size() + kTemporaryDigits;
}

/// False if another program has removed the new file first.
bool lock_new_file(int descriptor) {
  ::flock(descriptor, LOCK_EX);  // where there are no locks, leftovers stay
  struct stat status = {};
  return ::fstat(descriptor, &status) != 0 || status.st_nlink > 0;
}

/// A mounted file can only be overwritten, so a full disk has to show before that.
void check_space_to_overwrite(const fs::path& temporary, const fs::path& path) {
  if (fs::file_size(temporary) > fs::file_size(path) + fs::space(path).available)
    fail_to_write(path, ENOSPC);
}

}  // namespace

std::pair<int, fs::path> create_temporary_for(const fs::path& path, mode_t mode,
                                              const std::string& owner,
                                              const std::function<bool(const fs::path&)>& is_own) {
  // A restarted container has another host name. Release 0.5.0 used it on local disks too.
  const bool ignores_owner = !owner.empty() && is_on_local_disk(path.parent_path() / ".");
  if (ignores_owner && !is_own(temporary_path(path, owner, 0)))
    remove_unless_locked(temporary_path(path, owner, 0), InDoubt::keep);
  for (unsigned attempt = 0;; ++attempt) {
    const fs::path temporary = temporary_path(path, ignores_owner ? "" : owner, attempt);
    if (is_own(temporary)) continue;
    remove_unless_locked(temporary, InDoubt::remove_private);
    const int descriptor = open_without_link(temporary, O_RDWR | O_CREAT | O_EXCL, mode);
    if (descriptor < 0 && errno != EEXIST) fail_to_write(path, errno);
    if (descriptor < 0) continue;
    if (lock_new_file(descriptor)) return {descriptor, temporary};
    ::close(descriptor);
  }
}

bool is_temporary_name(std::string_view name) {
  return is_temporary_file(name) || name.starts_with(kLockFileName);
}

void remove_leftovers(const std::string& path) {
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(fs::path(path).parent_path() / ".", error)) {
    if (is_temporary_file(entry)) remove_unless_locked(entry.path(), InDoubt::keep);
  }
}

bool sweep_folder(const fs::path& folder, bool is_exclusive) {
  // Where locks may be local to each host, only its age shows that a file is abandoned.
  const auto is_old = [](const fs::path& path) {
    const std::optional<struct stat> status = status_of(path);
    return status && std::time(nullptr) - status->st_ctime > 24 * 60 * 60;
  };
  bool has_removed = false;
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(folder, error)) {
    if (!is_temporary_file(entry)) {
      if (is_exclusive && !entry.is_symlink(error) && entry.is_directory(error))
        has_removed |= sweep_folder(entry, false);
    } else if (is_exclusive || is_old(entry)) {
      has_removed |= remove_unless_locked(entry.path(), InDoubt::remove);
      if (is_exclusive) ::rmdir(entry.path().c_str());
    } else if (is_on_local_disk(folder)) {
      has_removed |= remove_unless_locked(entry.path(), InDoubt::keep);
    }
  }
  return has_removed;
}

bool is_open_at(int descriptor, const std::string& path) {
  struct stat held = {};
  struct stat named = {};
  return ::fstat(descriptor, &held) != 0 || ::stat(path.c_str(), &named) != 0 ||
         held.st_ino == named.st_ino;
}

void move_into_place(const std::string& temporary, const std::string& path, bool is_atomic) {
  if (::rename(temporary.c_str(), path.c_str()) == 0) return;
  const int error = errno;
  const bool cannot_rename = is_unsupported(error) || error == EXDEV || error == EBUSY;
  if (!cannot_rename || (is_atomic && ::access(path.c_str(), F_OK) == 0))
    fail_to_write(path, error);
  if (error == EBUSY) {
    if (!is_mount_point(path)) fail_to_write(path, error);
    check_space_to_overwrite(temporary, path);
  }
  copy_file_to(temporary, path);
  fs::remove(temporary);
}

void flush_folder(const fs::path& folder) {
  const int descriptor = open_without_link(folder / ".", O_RDONLY);
  if (descriptor < 0) return;
  const int error = ::fsync(descriptor) == 0 ? 0 : errno;
  ::close(descriptor);
  // Other errors come from network and FUSE file systems that cannot flush a folder.
  if (error == EIO || error == ENOSPC || error == EDQUOT) fail_to_write(folder, error);
}

}  // namespace gradwire::staging
