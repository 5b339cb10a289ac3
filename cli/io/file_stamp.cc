#include "io/file_stamp.h"

#include <cerrno>
#include <fcntl.h>
#include <unistd.h>

#include "files/io/attributes.h"
#include "gradwire/staging.h"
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
  if (is_standard_stream(path) || !staging::is_on_local_disk(path)) return false;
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
