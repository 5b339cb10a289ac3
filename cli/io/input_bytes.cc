#include "io/input_bytes.h"

#include <cerrno>
#include <fcntl.h>
#include <unistd.h>

#include <sys/stat.h>

#include "gradwire/hash.h"
#include "io/errors.h"

namespace gradwire::cli {

std::string shown_input(const std::string& path) {
  return is_standard_stream(path) ? "stdin" : path;
}

InputBytes::InputBytes(const std::string& path, int held) : path_(path) {
  const int given = is_standard_stream(path) ? STDIN_FILENO : held;
  const OpenFile descriptor(given >= 0 ? ::dup(given) : ::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!descriptor) fail_errno("cannot open", errno);
  struct stat status = {};
  if (::fstat(descriptor.get(), &status) != 0) fail_errno("cannot read", errno);
  if (S_ISDIR(status.st_mode)) fail_errno("cannot read", EISDIR);
  const bool is_regular = S_ISREG(status.st_mode);
  if (is_regular && !is_standard_stream(path)) attributes_ = attributes_of(status);
  if (is_regular) access_ = Access::of(descriptor.get(), status, shown_input(path));
  if (held < 0) stamp_ = stamp_of(status);
  // Files of /proc say that they have 0 bytes; a redirected stdin may not be at its start.
  if (is_regular && status.st_size > 0 && ::lseek(descriptor.get(), 0, SEEK_CUR) == 0) {
    bytes_ = mapping_.emplace(descriptor.get(), static_cast<std::size_t>(status.st_size)).bytes();
    if (held < 0 && has_writer(path)) hash_ = xxh3_64_in_parts(bytes_, release_pages);
  } else {
    read_all(descriptor.get());
  }
}

void InputBytes::check_unchanged() const {
  check_stamp(path_, stamp_);
  if (hash_ && hash_ != xxh3_64_in_parts(bytes_, release_pages)) throw InputChanged(path_);
}

void InputBytes::read_all(int descriptor) {
  Bytes buffer(std::size_t{1} << 16U);
  while (const ssize_t count = ::read(descriptor, buffer.data(), buffer.size())) {
    if (count < 0 && errno == EINTR) continue;
    if (count < 0) fail_errno("cannot read", errno);
    spool_.append(ByteSpan(buffer).first(static_cast<std::size_t>(count)));
  }
  bytes_ = spool_.finish();
}

}  // namespace gradwire::cli
