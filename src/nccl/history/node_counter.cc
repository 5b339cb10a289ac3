#include "nccl/history/node_counter.h"

#include <fcntl.h>
#include <unistd.h>

namespace gradwire::nccl::history {
namespace {

/// A process locks the first byte of its range, and one more for each unit that it contributes.
constexpr std::int64_t kRangeBytes = std::uint64_t{1} << 50U;
constexpr std::int64_t kEndOfRanges = 1024 * kRangeBytes;

struct flock lock_range(short type, std::int64_t start, std::int64_t end) {
  return {.l_type = type, .l_whence = SEEK_SET, .l_start = start, .l_len = end - start, .l_pid = 0};
}

bool set_lock(int descriptor, struct flock range) {
  return ::fcntl(descriptor, F_OFD_SETLK, &range) == 0;  // NOLINT(*-vararg): POSIX
}

/// The kernel names any one foreign lock in a range, so the search goes on at both sides of it.
std::int64_t sum_of_others(int descriptor, std::int64_t start, std::int64_t end) {
  struct flock found = lock_range(F_WRLCK, start, end);
  // NOLINTNEXTLINE(*-vararg): POSIX
  if (start >= end || ::fcntl(descriptor, F_OFD_GETLK, &found) != 0 || found.l_type == F_UNLCK)
    return 0;
  if (found.l_start < start) return 0;  // Another program has locked the file.
  return found.l_len - 1 + sum_of_others(descriptor, start, found.l_start) +
         sum_of_others(descriptor, found.l_start + kRangeBytes, end);
}

}  // namespace

NodeCounter::NodeCounter(const std::string& path, int ranks)
    // NOLINTNEXTLINE(*-vararg,bugprone-signed-bitwise): POSIX
    : descriptor_(::open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600)),
      ranks_(ranks) {
  for (std::int64_t at = 0; descriptor_ >= 0 && start_ < 0 && at < kEndOfRanges; at += kRangeBytes)
    if (set_lock(descriptor_, lock_range(F_WRLCK, at, at + 1))) start_ = at;
}

NodeCounter::~NodeCounter() {
  if (descriptor_ < 0) return;
  // A forked process may keep the file open.
  set_lock(descriptor_, lock_range(F_UNLCK, 0, kEndOfRanges));
  ::close(descriptor_);
}

void NodeCounter::add(std::int64_t amount) {
  own_ += amount;
  if (start_ < 0 || amount == 0) return;
  const std::int64_t end = start_ + 1 + own_;
  set_lock(descriptor_, amount > 0 ? lock_range(F_WRLCK, start_, end)
                                   : lock_range(F_UNLCK, end, start_ + kRangeBytes));
}

std::int64_t NodeCounter::sum() const {
  return start_ < 0 ? own_ * ranks_ : own_ + sum_of_others(descriptor_, 0, kEndOfRanges);
}

}  // namespace gradwire::nccl::history
