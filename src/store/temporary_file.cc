#include <cerrno>
#include <cstdio>
#include <fcntl.h>
#include <filesystem>
#include <unistd.h>

#include <sys/file.h>
#include <sys/stat.h>

#include "base/formatted.h"
#include "gradwire/hash.h"
#include "gradwire/staging.h"

namespace gradwire::staging {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kTemporaryPrefix = ".gradwire-";
constexpr std::size_t kTemporaryDigits = 6;

[[noreturn]] void fail_to_write(const fs::path& path, int error) {
  throw fs::filesystem_error("cannot write", path, {error, std::generic_category()});
}

int open_without_link(const std::string& path, int flags, mode_t mode = 0600) {
  // NOLINTNEXTLINE(cppcoreguidelines-pro-type-vararg,bugprone-signed-bitwise): POSIX declares it so
  return ::open(path.c_str(), flags | O_NOFOLLOW | O_CLOEXEC, mode);
}

void remove_unless_locked(const std::string& path) {
  // NFS locks only files that are open for writing, but a leftover may be read-only.
  int descriptor = open_without_link(path, O_RDWR);
  if (descriptor < 0 && errno == EACCES) descriptor = open_without_link(path, O_RDONLY);
  if (descriptor < 0) return;
  if (::flock(descriptor, LOCK_EX | LOCK_NB) == 0 && is_open_at(descriptor, path))
    ::unlink(path.c_str());
  ::close(descriptor);
}

/// False if another program has removed the new file first.
bool lock_new_file(int descriptor) {
  ::flock(descriptor, LOCK_EX);  // where there are no locks, leftovers stay
  struct stat status = {};
  return ::fstat(descriptor, &status) != 0 || status.st_nlink > 0;
}

/// Returns an error number, or 0.
int copy_content(int source, int target) {
  std::vector<char> buffer(std::size_t{1} << 20U);
  for (off_t at = 0;;) {
    ssize_t count = ::pread(source, buffer.data(), buffer.size(), at);
    if (count == 0) break;
    if (count > 0) count = ::write(target, buffer.data(), static_cast<std::size_t>(count));
    if (count < 0 && errno != EINTR) return errno;
    if (count > 0) at += count;
  }
  return ::fsync(target) == 0 ? 0 : errno;
}

void copy_directly(const std::string& from, const std::string& to) {
  const int source = open_without_link(from, O_RDONLY);
  if (source < 0) fail_to_write(to, errno);
  const int target = open_without_link(to, O_WRONLY | O_CREAT | O_TRUNC);
  int error = target < 0 ? errno : copy_content(source, target);
  ::close(source);
  if (std::error_code ignored; error == 0) {
    fs::permissions(to, fs::status(from, ignored).permissions(), ignored);
    fs::last_write_time(to, fs::last_write_time(from, ignored), ignored);
  }
  if (target >= 0) {
    if (::close(target) != 0 && error == 0) error = errno;
    ::unlink(error == 0 ? from.c_str() : to.c_str());
  }
  if (error != 0) fail_to_write(to, error);
}

}  // namespace

std::pair<int, fs::path> create_temporary_for(const fs::path& path, mode_t mode,
                                              const std::string& owner,
                                              const std::function<bool(const fs::path&)>& is_own) {
  for (unsigned attempt = 0;; ++attempt) {
    const std::string key = formatted("{}{}/{}", owner, path.filename().string(), attempt);
    const std::uint64_t hash = xxh3_64(std::vector<std::uint8_t>(key.begin(), key.end()));
    const fs::path temporary =
        path.parent_path() / formatted("{}{:06x}", kTemporaryPrefix, hash & 0xffffffU);
    if (is_own(temporary)) continue;
    remove_unless_locked(temporary);
    const int descriptor = open_without_link(temporary, O_RDWR | O_CREAT | O_EXCL, mode);
    if (descriptor < 0 && errno != EEXIST) fail_to_write(path, errno);
    if (descriptor < 0) continue;
    if (lock_new_file(descriptor)) return {descriptor, temporary};
    ::close(descriptor);
  }
}

bool is_temporary_name(std::string_view name) {
  return name.starts_with(kTemporaryPrefix) &&
         name.size() == kTemporaryPrefix.size() + kTemporaryDigits;
}

void remove_leftovers(const std::string& path) {
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(fs::path(path).parent_path() / ".", error)) {
    if (is_temporary_name(entry.path().filename().native())) remove_unless_locked(entry.path());
  }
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
  const bool cannot_rename =
      error == ENOSYS || error == EOPNOTSUPP || error == EXDEV || error == EBUSY;
  if (!cannot_rename || (is_atomic && ::access(path.c_str(), F_OK) == 0))
    fail_to_write(path, error);
  copy_directly(temporary, path);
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
