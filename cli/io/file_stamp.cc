#include "io/file_stamp.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <fcntl.h>
#include <unistd.h>

#ifdef __linux__
#include <sys/vfs.h>
#endif

#include "io/attributes.h"
#include "io/input_bytes.h"

namespace gradwire::cli {

std::optional<FileStamp> stamp_of(const struct stat& status) {
  if (!S_ISREG(status.st_mode)) return std::nullopt;
  const timespec modified = attributes_of(status).modified;
  return FileStamp{
      .device = status.st_dev,
      .inode = status.st_ino,
      .size = status.st_size,
      .seconds = modified.tv_sec,
      .nanoseconds = modified.tv_nsec,
  };
}

std::optional<FileStamp> stamp_of(const std::string& path) {
  struct stat status = {};
  const int result =
      is_standard_stream(path) ? ::fstat(STDIN_FILENO, &status) : ::stat(path.c_str(), &status);
  return result == 0 ? stamp_of(status) : std::nullopt;
}

// The kernel refuses a read lease on a file that has a writer. Network file systems refuse it for
// other reasons too.
bool has_writer([[maybe_unused]] const std::string& path) {
#ifdef __linux__
  // ext2 to ext4, XFS, Btrfs, tmpfs, overlayfs, F2FS, ZFS
  constexpr std::array<std::uint32_t, 7> kLocal = {
      0xef53, 0x58465342, 0x9123683e, 0x01021994, 0x794c7630, 0xf2f52010, 0x2fc12fc1,
  };
  struct statfs system = {};
  if (is_standard_stream(path) || ::statfs(path.c_str(), &system) != 0 ||
      std::ranges::count(kLocal, static_cast<std::uint32_t>(system.f_type)) == 0)
    return false;
  // NOLINTBEGIN(cppcoreguidelines-pro-type-vararg): POSIX
  const int descriptor = ::open(path.c_str(), O_RDONLY | O_NONBLOCK | O_CLOEXEC);
  if (descriptor < 0) return false;
  const bool is_refused = ::fcntl(descriptor, F_SETLEASE, F_RDLCK) != 0 && errno == EAGAIN;
  // NOLINTEND(cppcoreguidelines-pro-type-vararg)
  ::close(descriptor);  // ends the lease
  return is_refused;
#else
  return false;
#endif
}

InputChanged::InputChanged(const std::string& path)
    : Error(ErrorKind::io, shown_input(path) +
                               " changed while the command was running; try again when it is no "
                               "longer being written") {}

void check_stamp(const std::string& path, const std::optional<FileStamp>& stamp) {
  if (stamp && stamp_of(path) != stamp) throw InputChanged(path);
}

}  // namespace gradwire::cli
