// The limit of `ulimit -f`, which also covers memory files.
#pragma once

#include <cstddef>

#include <sys/resource.h>

namespace gradwire::nccl {

/// Growing a file beyond the limit would raise a signal that ends the job.
inline bool is_within_file_size_limit(std::size_t bytes) {
  rlimit limit{};
  return ::getrlimit(RLIMIT_FSIZE, &limit) == 0 && limit.rlim_cur >= bytes;
}

}  // namespace gradwire::nccl
