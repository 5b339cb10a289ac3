#include "transport/sockets/descriptor_allowance.h"

#include <algorithm>
#include <mutex>
#include <unistd.h>
#include <utility>

#include <sys/resource.h>

namespace gradwire::transport {
namespace {

/// Descriptors are borrowed while four times as many stay free, and are returned once fewer than
/// three times as many do.
constexpr std::size_t kFreePerBorrowed = 4;
constexpr std::size_t kMinFreePerBorrowed = 3;

struct Allowances {
  std::mutex mutex;
  std::size_t held = 0;
  std::size_t granted = 0;  ///< by raising the limit
};

Allowances& allowances() {
  static Allowances totals;
  return totals;
}

}  // namespace

void DescriptorAllowance::resize(std::size_t count) {
  if (count == count_) return;
  Allowances& all = allowances();
  const std::scoped_lock lock(all.mutex);
  all.held = all.held - std::exchange(count_, count) + count;
  rlimit limit{};
  if (all.held <= all.granted || ::getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  const rlim_t rise = std::min<rlim_t>(all.held - all.granted, limit.rlim_max - limit.rlim_cur);
  limit.rlim_cur += rise;
  if (rise > 0 && ::setrlimit(RLIMIT_NOFILE, &limit) == 0) all.granted += rise;
}

std::size_t DescriptorAllowance::borrowed() {
  Allowances& all = allowances();
  const std::scoped_lock lock(all.mutex);
  return all.held - std::min(all.held, all.granted);
}

bool are_descriptors_scarce(SocketPurpose purpose, std::size_t free) {
  const auto limit = static_cast<std::size_t>(::sysconf(_SC_OPEN_MAX));
  const std::size_t borrowed = DescriptorAllowance::borrowed();
  if (purpose == SocketPurpose::control)
    return free < std::max(limit / 16, kFreePerBorrowed * borrowed);
  return free < limit / 2 || (purpose == SocketPurpose::extra_data && borrowed > limit / 32);
}

std::size_t descriptors_to_return(std::size_t free) {
  const std::size_t borrowed = DescriptorAllowance::borrowed();
  if (free >= kMinFreePerBorrowed * borrowed) return 0;
  return borrowed - (free + borrowed) / (kFreePerBorrowed + 1);
}

}  // namespace gradwire::transport
