#include "nccl/reporting/status_file.h"

#include <fcntl.h>
#include <unistd.h>

#include <sys/mman.h>
#include <sys/stat.h>

#include "nccl/reporting/file_size_limit.h"

namespace gradwire::nccl {
namespace {

std::pair<std::uint64_t, std::uint64_t> file_id_of(int descriptor) {
  struct stat status{};
  ::fstat(descriptor, &status);
  return {status.st_dev, status.st_ino};
}

}  // namespace

void StatusFile::replace(const std::string& text) {
  if (!is_within_file_size_limit(text.size())) return;
  const int next = ::memfd_create("gradwire-status", MFD_CLOEXEC);
  if (next < 0) return;
  if (::write(next, text.data(), text.size()) == std::ssize(text) && ::fchmod(next, S_IRUSR) == 0) {
    // The job may have closed the descriptor, and reused its number for a file of its own.
    const auto previous = std::exchange(file_id_, file_id_of(next));
    if (descriptor_ < 0 || file_id_of(descriptor_) != previous) {
      descriptor_ = next;
      return;
    }
    ::dup3(next, descriptor_, O_CLOEXEC);
  }
  ::close(next);
}

}  // namespace gradwire::nccl
