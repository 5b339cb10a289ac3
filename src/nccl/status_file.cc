#include "nccl/status_file.h"

#include <fcntl.h>
#include <unistd.h>

#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>

namespace gradwire::nccl {

void StatusFile::replace(const std::string& text) {
  // Writing beyond `ulimit -f` would raise a signal that ends the job.
  if (rlimit limit{}; ::getrlimit(RLIMIT_FSIZE, &limit) != 0 || limit.rlim_cur < text.size())
    return;
  const int next = ::memfd_create("gradwire-status", MFD_CLOEXEC);
  if (next < 0) return;
  if (::write(next, text.data(), text.size()) == std::ssize(text) && ::fchmod(next, S_IRUSR) == 0) {
    if (descriptor_ < 0) {
      descriptor_ = next;
      return;
    }
    ::dup3(next, descriptor_, O_CLOEXEC);
  }
  ::close(next);
}

}  // namespace gradwire::nccl
