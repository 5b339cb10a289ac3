// The memory for stored blocks, which the kernel may take back at any moment.
//
// Near a limit, a job can allocate faster than any thread could react. So segments are then marked
// with MADV_FREE: before the kernel kills a process, it replaces their pages by zeros. A piece's
// checksum then fails, and its blocks are sent again.
#pragma once

#include <deque>
#include <memory>
#include <set>

#include "nccl/history/budget.h"
#include "nccl/history/slot.h"

namespace gradwire::nccl::history {

struct SegmentMemory {
  std::uint8_t* bytes = nullptr;  ///< kSegmentBytes of them
  bool is_one_page = false;  ///< It is a huge page, which the kernel keeps or takes as a whole.
  std::atomic<bool> is_dirty = false;
};
/// The memory is freed with the last pointer.
using Memory = std::shared_ptr<SegmentMemory>;

inline std::uint8_t* address_of(const Memory& memory, Slot slot) {
  return memory->bytes + slot.page * kPageBytes;
}

/// Segments by their numbers.
using SegmentTable = std::map<std::uint32_t, Memory>;

/// Thread-safe. It must outlive the memory that it hands out.
class SegmentPool {
 public:
  explicit SegmentPool(Budget& budget) : budget_(&budget) {}

  Budget& budget() const noexcept { return *budget_; }

  /// Returns null if the budget or the system refuses.
  Memory allocate();
  /// Returns whether that has happened since the last call.
  bool take_refusal() noexcept { return has_refused_.exchange(false); }

  /// Must follow each write, because a write cancels the mark. To save system calls, the last few
  /// segments stay unmarked until mark_reclaimable() is called.
  void record_write(const Memory& memory);
  void mark_reclaimable(std::size_t except_last = 0);
  /// Looks at some of the segments after `position`, and returns those that have lost a page. It
  /// marks the others as recently used, so that files which the job reads do not displace them.
  std::vector<std::uint32_t> find_reclaimed(const SegmentTable& segments,
                                            std::uint32_t& position) const;

 private:
  std::uint8_t* take_address();
  void free(std::uint8_t* segment);

  Budget* budget_;
  std::atomic<bool> has_refused_ = false, has_marked_all_ = false;
  Mutex mutex_;
  /// Each region has the number of its segments in use. The unused ones have no pages.
  std::map<std::uint8_t*, std::size_t> regions_ GRADWIRE_GUARDED_BY(mutex_);
  std::set<std::uint8_t*> unused_ GRADWIRE_GUARDED_BY(mutex_);
  std::deque<std::weak_ptr<SegmentMemory>> dirty_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::nccl::history
