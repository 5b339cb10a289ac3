#include "nccl/history/segment_pool.h"

#include <sys/mman.h>

namespace gradwire::nccl::history {
namespace {

/// A mapping per segment could exhaust the 65,530 that Linux allows a process, and large ones would
/// take address space that the job may need.
constexpr std::size_t kRegionBytes = 8 * kSegmentBytes;
constexpr auto kSegmentCharge = static_cast<std::int64_t>(kSegmentBytes);
constexpr std::size_t kMaxDirtySegments = 4;
constexpr std::size_t kSegmentsPerSearch = 256;

/// Only a real load makes the kernel count a page as used. Another thread may be writing the byte,
/// whose value is ignored.
[[gnu::noinline, gnu::no_sanitize_thread]] void touch(const volatile std::uint8_t* byte) {
  [[maybe_unused]] const std::uint8_t value = *byte;
}

/// Returns a region that is aligned for huge pages, or null.
std::uint8_t* map_region() {
  void* const mapped = ::mmap(nullptr, kRegionBytes + kSegmentBytes, PROT_READ | PROT_WRITE,
                              MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (mapped == MAP_FAILED) return nullptr;
  // Mappings grow downwards, so the upper part adjoins the previous region and merges with it.
  const std::size_t tail = reinterpret_cast<std::uintptr_t>(mapped) % kSegmentBytes;
  std::uint8_t* const region = static_cast<std::uint8_t*>(mapped) + kSegmentBytes - tail;
  ::munmap(mapped, kSegmentBytes - tail);
  if (tail > 0) ::munmap(region + kRegionBytes, tail);
  ::madvise(region, kRegionBytes, MADV_HUGEPAGE);
  // A forked data loader would otherwise keep the old version of every page that changes.
  ::madvise(region, kRegionBytes, MADV_DONTFORK);
  return region;
}

}  // namespace

std::uint8_t* SegmentPool::take_address() {
  const std::scoped_lock lock(mutex_);
  if (unused_.empty()) {
    std::uint8_t* const region = map_region();
    if (region == nullptr) return nullptr;
    regions_[region] = 0;
    for (std::size_t at = 0; at < kRegionBytes; at += kSegmentBytes) unused_.insert(region + at);
  }
  std::uint8_t* const segment = unused_.extract(unused_.begin()).value();
  ++std::prev(regions_.upper_bound(segment))->second;
  return segment;
}

Memory SegmentPool::allocate() {
  const bool fits = budget_->reserve_reclaimable(kSegmentCharge);
  std::uint8_t* const segment = fits ? take_address() : nullptr;
  if (segment == nullptr) {
    if (fits) budget_->reserve_reclaimable(-kSegmentCharge);
    has_refused_ = true;
    return nullptr;
  }
  *segment = 1;  // find_reclaimed() looks for this page.
  const auto deleter = [this](SegmentMemory* memory) {
    free(memory->bytes);
    delete memory;
  };
  return {new SegmentMemory{.bytes = segment}, deleter};
}

void SegmentPool::free(std::uint8_t* segment) {
  ::madvise(segment, kSegmentBytes, MADV_DONTNEED);
  budget_->reserve_reclaimable(-kSegmentCharge);
  const std::scoped_lock lock(mutex_);
  const auto region = std::prev(regions_.upper_bound(segment));
  if (--region->second > 0) {
    unused_.insert(segment);
    return;
  }
  unused_.erase(unused_.lower_bound(region->first),
                unused_.lower_bound(region->first + kRegionBytes));
  ::munmap(region->first, kRegionBytes);
  regions_.erase(region);
}

void SegmentPool::record_write(const Memory& memory) {
  if (!budget_->wants_reclaimable() || memory->is_dirty.exchange(true)) return;
  {
    const std::scoped_lock lock(mutex_);
    dirty_.push_back(memory);
  }
  mark_reclaimable(kMaxDirtySegments);
}

void SegmentPool::mark_reclaimable(std::size_t except_last) {
  if (except_last == 0 && budget_->wants_reclaimable() && !has_marked_all_.exchange(true)) {
    const std::scoped_lock lock(mutex_);
    for (const auto& [region, used] : regions_) ::madvise(region, kRegionBytes, MADV_FREE);
  }
  // The count is bounded because other threads may keep writing.
  for (std::size_t i = 0; i < kMaxDirtySegments; ++i) {
    std::unique_lock lock(mutex_);
    if (dirty_.size() <= except_last) return;
    const Memory memory = dirty_.front().lock();
    dirty_.pop_front();
    lock.unlock();
    if (!memory) continue;
    memory->is_dirty = false;
    ::madvise(memory->bytes, kSegmentBytes, MADV_FREE);
  }
}

std::vector<std::uint32_t> find_reclaimed(const SegmentTable& segments, std::uint32_t& position) {
  std::vector<std::uint32_t> found;
  auto each = segments.upper_bound(position);
  for (std::size_t i = 0; i < std::min(segments.size(), kSegmentsPerSearch); ++i, ++each) {
    if (each == segments.end()) each = segments.begin();
    position = each->first;
    unsigned char state = 1;
    if (::mincore(each->second->bytes, 1, &state) == 0 && state % 2 == 0) {
      found.push_back(position);
    } else {
      touch(each->second->bytes);
    }
  }
  return found;
}

}  // namespace gradwire::nccl::history
