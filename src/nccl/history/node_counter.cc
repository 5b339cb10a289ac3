#include "nccl/history/node_counter.h"

#include <algorithm>
#include <fcntl.h>
#include <optional>
#include <unistd.h>

#include "base/hash.h"

namespace gradwire::nccl::history {
namespace {

/// A process locks the first offset of its range, and one more for each unit that it contributes.
constexpr std::int64_t kCounterUnitBytes = 4096;
constexpr std::int64_t kRangeLength = std::uint64_t{1} << 30U;
constexpr std::int64_t kCounterLength = 512 * kRangeLength;
constexpr std::uint64_t kCounters = INT64_MAX / kCounterLength;

struct flock lock_range(short type, std::int64_t start, std::int64_t end) {
  return {.l_type = type, .l_whence = SEEK_SET, .l_start = start, .l_len = end - start, .l_pid = 0};
}

bool set_lock(int descriptor, struct flock range) {
  return ::fcntl(descriptor, F_SETLK, &range) == 0;  // NOLINT(*-vararg): POSIX
}

/// F_GETLK finds a lock of another process, and F_OFD_GETLK also one of this process.
std::optional<struct flock> find_lock(int descriptor, int command, std::int64_t start,
                                      std::int64_t end) {
  struct flock found = lock_range(F_WRLCK, start, end);
  // NOLINTNEXTLINE(*-vararg): POSIX
  if (start >= end || ::fcntl(descriptor, command, &found) != 0 || found.l_type == F_UNLCK)
    return std::nullopt;
  return found;
}

/// The kernel names any one lock in a range, so the search goes on at both sides of it.
void add_locks(int descriptor, std::int64_t start, std::int64_t end, NodeCounter::Sum& sum) {
  const std::optional<struct flock> found = find_lock(descriptor, F_GETLK, start, end);
  if (!found) return;
  if (found->l_start < start || found->l_len < 1 || found->l_len > kRangeLength)
    return;  // Another program has locked the folder.
  sum.bytes += (found->l_len - 1) * kCounterUnitBytes;
  ++sum.processes;
  add_locks(descriptor, start, found->l_start, sum);
  add_locks(descriptor, found->l_start + kRangeLength, end, sum);
}

}  // namespace

NodeCounter::NodeCounter(const std::filesystem::path& folder, const std::string& name, int ranks)
    // NOLINTNEXTLINE(*-vararg,bugprone-signed-bitwise): POSIX
    : descriptor_(::open(folder.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC)),
      ranks_(ranks),
      first_range_(static_cast<std::int64_t>(hash64(bytes_of(name)) % kCounters) * kCounterLength) {
  claim_range();
}

NodeCounter::~NodeCounter() {
  if (descriptor_ >= 0) ::close(descriptor_);
}

// Read locks do not exclude each other, so a process locks a range and then checks that it is
// alone.
void NodeCounter::claim_range() {
  own_range_ = -1;
  for (std::int64_t at = first_range_; at < first_range_ + kCounterLength; at += kRangeLength) {
    if (find_lock(descriptor_, F_OFD_GETLK, at, at + 1)) continue;
    if (!set_lock(descriptor_, lock_range(F_RDLCK, at, at + 1))) return;
    if (!find_lock(descriptor_, F_GETLK, at, at + 1)) {
      own_range_ = at;
      return;
    }
    set_lock(descriptor_, lock_range(F_UNLCK, at, at + 1));
  }
}

void NodeCounter::set(std::int64_t bytes) {
  own_bytes_ = bytes;
  if (own_range_ >= 0 && find_lock(descriptor_, F_GETLK, own_range_, own_range_ + 1)) {
    set_lock(descriptor_, lock_range(F_UNLCK, own_range_, own_range_ + kRangeLength));
    claim_range();
  }
  if (own_range_ < 0) return;
  const std::int64_t units = (bytes + kCounterUnitBytes - 1) / kCounterUnitBytes;
  const std::int64_t end = own_range_ + 1 + std::clamp<std::int64_t>(units, 0, kRangeLength - 2);
  set_lock(descriptor_, lock_range(F_RDLCK, own_range_, end));
  set_lock(descriptor_, lock_range(F_UNLCK, end, own_range_ + kRangeLength));
}

NodeCounter::Sum NodeCounter::sum() const {
  if (own_range_ < 0) return {.bytes = own_bytes_ * ranks_, .processes = ranks_};
  Sum sum{.bytes = own_bytes_, .processes = 1};
  add_locks(descriptor_, first_range_, first_range_ + kCounterLength, sum);
  return sum;
}

}  // namespace gradwire::nccl::history
