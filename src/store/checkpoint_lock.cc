#include <cerrno>
#include <chrono>
#include <fcntl.h>
#include <thread>
#include <unistd.h>

#include <sys/file.h>
#include <sys/stat.h>

#include "base/fail.h"
#include "gradwire/checkpoint.h"
#include "store/file_switch.h"

namespace gradwire::versioning {

// Unlike a store's lock file, this adds nothing to the user's folder, and readers can share it.
bool CheckpointLock::try_acquire() {
  namespace fs = std::filesystem;
  std::error_code error;  // The writer reports a folder that it cannot use.
  if (is_folder_ && fs::create_directories(output_, error)) has_created_ = true;
  // A new file needs no lock, because it appears atomically.
  const fs::path folder = is_folder_ ? output_ : fs::canonical(output_, error).parent_path();
  if (error) return true;
  // NOLINTNEXTLINE(cppcoreguidelines-pro-type-vararg): POSIX declares it so.
  descriptor_ = ::open(folder.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (descriptor_ < 0) return errno != ENOENT;
  const bool is_busy = ::flock(descriptor_, LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK;
  // The previous holder may have removed the folder.
  struct stat held = {};
  struct stat named = {};
  if (!is_busy && ::fstat(descriptor_, &held) == 0 && ::stat(folder.c_str(), &named) == 0 &&
      held.st_ino == named.st_ino)
    return true;
  ::close(std::exchange(descriptor_, -1));
  return false;
}

void CheckpointLock::acquire(const std::function<void()>& while_waiting) try {
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::hours(1);
  while (descriptor_ < 0 && !try_acquire()) {
    if (std::chrono::steady_clock::now() >= deadline)
      fail(ErrorKind::io, "another program has kept {} locked for an hour", output_.string());
    while_waiting();
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  if (is_folder_) staging::finish_switch(output_);
} catch (const std::filesystem::filesystem_error& error) {
  fail(ErrorKind::io, "cannot finish an earlier update of {}: {}", output_.string(), error.what());
}

void CheckpointLock::release() noexcept {
  if (descriptor_ < 0) return;
  if (std::exchange(has_created_, false)) ::rmdir(output_.c_str());
  ::flock(descriptor_, LOCK_UN);  // A forked child may have a copy of the descriptor.
  ::close(std::exchange(descriptor_, -1));
}

}  // namespace gradwire::versioning
