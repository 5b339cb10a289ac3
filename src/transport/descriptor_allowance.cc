#include "transport/descriptor_allowance.h"

#include <algorithm>
#include <mutex>
#include <utility>

#include <sys/resource.h>

namespace gradwire::transport {

void DescriptorAllowance::resize(std::size_t count) {
  static std::mutex mutex;
  static std::size_t held = 0;
  static std::size_t granted = 0;
  const std::scoped_lock lock(mutex);
  held = held - std::exchange(count_, count) + count;
  rlimit limit{};
  if (held <= granted || ::getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  limit.rlim_cur += std::min<rlim_t>(held - granted, limit.rlim_max - limit.rlim_cur);
  ::setrlimit(RLIMIT_NOFILE, &limit);
  granted = held;
}

}  // namespace gradwire::transport
