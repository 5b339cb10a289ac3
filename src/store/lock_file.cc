#include "store/lock_file.h"

#include <cerrno>
#include <condition_variable>
#include <fcntl.h>
#include <fstream>

#include <sys/file.h>

#include "base/formatted.h"
#include "gradwire/staging.h"
#include "gradwire/store.h"

namespace gradwire::staging {
namespace {

namespace fs = std::filesystem;

constexpr std::chrono::seconds kHeartbeatInterval{1};
constexpr std::chrono::seconds kAbandonedAfter{20};

/// Programs that get the same text see each other's flock(). It is empty if that is unknown.
std::string flock_domain(const fs::path& path) {
  std::string boot;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> boot;
  const std::optional<struct stat> status = status_of(path);
  return boot.empty() || !status ? "" : formatted("{} {} ", boot, status->st_dev);
}

/// Returns whether someone else has the lock, and otherwise takes it where that is possible.
bool is_flocked(const OpenFile& file) {
  return ::flock(file.get(), LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK;
}

/// Tests a lock that the caller has taken. Some file systems refuse every lock, or grant every one.
bool is_flock_effective(const fs::path& path) {
  return is_flocked(OpenFile(open_without_link(path, O_RDWR)));
}

/// A server that watches the folder's time must not take the lock for an update.
template <typename Change>
void keeping_folder_time(const fs::path& path, Change change) {
  const fs::path folder = path.parent_path() / ".";
  std::error_code error;
  const fs::file_time_type time = fs::last_write_time(folder, error);
  if (change() && !error) fs::last_write_time(folder, time, error);
}

/// After a failure, as on a full disk, flock() still protects the holder.
bool write_heartbeat(int descriptor, const std::string& holder, std::uint64_t count) {
  const std::string text = formatted("{} {}\n", holder, count);
  return ::pwrite(descriptor, text.data(), text.size(), 0) > 0;
}

}  // namespace

LockFile::~LockFile() {
  heartbeat_ = {};
  if (!file_) return;
  if (is_open_at(file_.get(), path_))
    keeping_folder_time(path_, [&] { return ::unlink(path_.c_str()) == 0; });
  ::flock(file_.get(), LOCK_UN);  // A forked child may have a copy of the descriptor.
}

bool LockFile::try_acquire() {
  if (is_held() || try_create()) return true;
  remove_if_abandoned();
  return false;
}

bool LockFile::try_create() {
  int error = 0;
  keeping_folder_time(path_, [&] {
    file_ = OpenFile(open_without_link(path_, O_RDWR | O_CREAT | O_EXCL, 0666));
    error = file_ ? 0 : errno;
    return error == 0;
  });
  if (error == EEXIST) return false;
  if (error != 0) fail_to_write(path_, error);
  ::fchmod(file_.get(), 0666);  // NFS lets other users lock only what they may write.
  while (is_flocked(file_))
    std::this_thread::sleep_for(kPollInterval / 4);  // A waiter looks at it.
  const std::string holder =
      (is_flock_effective(path_) ? flock_domain(path_) : "") + versioning::unique_tag();
  write_heartbeat(file_.get(), holder, 0);
  heartbeat_ = std::jthread([descriptor = file_.get(), holder](const std::stop_token& stop) {
    std::mutex mutex;
    std::unique_lock lock(mutex);
    std::condition_variable_any timer;
    const auto is_stopped = [&] { return stop.stop_requested(); };
    for (std::uint64_t count = 1; !timer.wait_for(lock, stop, kHeartbeatInterval, is_stopped);) {
      if (write_heartbeat(descriptor, holder, count++)) ::fsync(descriptor);
    }
  });
  return true;
}

void LockFile::remove_if_abandoned() {
  const OpenFile file(open_without_link(path_, O_RDWR));
  // A writer that was killed before its fchmod() leaves an empty file that others cannot open.
  if (!file && errno != EACCES && errno != ENOENT && errno != ESTALE) fail_to_write(path_, errno);
  const bool is_alive = file && is_flocked(file);
  const std::optional<struct stat> status = status_of(path_);
  if (is_alive || !status) {
    seen_.clear();
    return;
  }
  std::string text(256, '\0');
  const ssize_t size = file ? ::pread(file.get(), text.data(), text.size(), 0) : 0;
  if (size < 0 && errno != ESTALE) fail_to_write(path_, errno);
  text.resize(std::max<ssize_t>(size, 0));
  const std::string seen = formatted("{} {} {}", status->st_ino, status->st_mtime, text);
  unchanged_polls_ = std::exchange(seen_, seen) == seen ? unchanged_polls_ + 1 : 0;
  const std::string domain = flock_domain(path_);
  const bool is_dead = !domain.empty() && text.starts_with(domain) && is_flock_effective(path_);
  const auto patience =
      is_on_local_disk(path_) && text.empty() ? kHeartbeatInterval * 2 : kAbandonedAfter;
  if (!is_dead && unchanged_polls_ * kPollInterval < patience) return;
  if (is_open_at(file.get(), path_)) keeping_folder_time(path_, [&] { return fs::remove(path_); });
  // Another host may have come to the same conclusion, and would remove a new file too.
  if (!is_dead) std::this_thread::sleep_for(kPollInterval * 10);
}

}  // namespace gradwire::staging
