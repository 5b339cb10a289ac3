#include <cerrno>
#include <chrono>
#include <fcntl.h>
#include <system_error>
#include <thread>
#include <unistd.h>
#include <utility>

#include <sys/file.h>
#include <sys/stat.h>

#include "base/fail.h"
#include "gradwire/store.h"
#include "store/system_calls.h"

namespace gradwire::versioning {
namespace {

/// False if the previous holder removed the file between our open() and flock().
bool is_still_at(int descriptor, const std::string& path) {
  struct stat held = {};
  struct stat named = {};
  if (::fstat(descriptor, &held) == 0 && ::stat(path.c_str(), &named) == 0)
    return held.st_ino == named.st_ino;
  const int error = errno;
  if (error == ENOENT || error == ESTALE) return false;
  ::close(descriptor);
  fail(ErrorKind::io, "cannot lock {}: {}", path, std::generic_category().message(error));
}

/// The file of a killed writer must not keep other users out, whatever its umask was.
int open_store_lock(const std::string& path) {
  int descriptor = staging::open_without_link(path, O_RDWR | O_CREAT, 0666);
  if (descriptor >= 0) ::fchmod(descriptor, 0666);
  if (descriptor >= 0 || errno != EACCES) return descriptor;
  descriptor = staging::open_without_link(path, O_RDONLY);
  errno = EACCES;
  return descriptor;
}

}  // namespace

// Locks a file, not the folder: NFS shares exclusive locks only for files open for writing.
FolderLock::FolderLock(const std::string& folder, double timeout_seconds)
    : path_(folder + "/" + std::string(kLockName)) {
  using Clock = std::chrono::steady_clock;
  const auto deadline = Clock::now() + std::chrono::duration<double>(timeout_seconds);
  while (true) {
    const int descriptor = open_store_lock(path_);
    if (descriptor < 0)
      fail(ErrorKind::io, "cannot create {}: {}", path_, std::generic_category().message(errno));
    const int error = ::flock(descriptor, LOCK_EX | LOCK_NB) == 0 ? 0 : errno;
    if (error == 0 && is_still_at(descriptor, path_)) {
      descriptor_ = descriptor;
      return;
    }
    ::close(descriptor);
    if (error == ENOLCK || error == ENOSYS || error == EOPNOTSUPP || error == EINVAL) return;
    if (error != 0 && error != EWOULDBLOCK && error != EINTR)
      fail(ErrorKind::io, "cannot lock {}: {}", path_, std::generic_category().message(error));
    if (Clock::now() >= deadline) {
      fail(ErrorKind::io, "another writer has held {} for {} s; a store takes one writer at a time",
           path_, timeout_seconds);
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(5));
  }
}

void FolderLock::release() noexcept {
  if (!is_held()) return;
  ::unlink(path_.c_str());
  ::close(std::exchange(descriptor_, -1));
}

}  // namespace gradwire::versioning
