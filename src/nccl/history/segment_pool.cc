#include "nccl/history/segment_pool.h"

#include <algorithm>
#include <unistd.h>

#include <sys/mman.h>

namespace gradwire::nccl::history {
namespace {

/// A mapping per segment could exhaust the 65,530 that Linux allows a process, and large ones would
/// take address space that the job may need.
constexpr std::size_t kRegionBytes = 8 * kSegmentBytes;
constexpr auto kSegmentCharge = static_cast<std::int64_t>(kSegmentBytes);
constexpr std::size_t kMaxDirtySegments = 4;
/// A search of segments with small pages takes longer, so it covers fewer of them.
constexpr std::size_t kSegmentsPerSearch = 256, kMinSplitSegments = 8, kMaxSplitSegments = 64;

/// Only a real load makes the kernel count a page as used. Another thread may be writing the byte,
/// whose value is ignored.
[[gnu::noinline, gnu::no_sanitize_thread]] void touch(const volatile std::uint8_t* byte) {
  [[maybe_unused]] const std::uint8_t value = *byte;
}

/// Returns whether all pages in this many bytes are in memory, as far as the kernel tells.
bool is_resident(std::uint8_t* start, std::size_t bytes) {
  std::array<unsigned char, kSegmentPages> states{};
  states.fill(1);
  ::mincore(start, bytes, states.data());
  return std::ranges::all_of(states, [](unsigned char state) { return state % 2 == 1; });
}

/// Gives a new segment all its pages, so that a missing one is a loss. Returns whether one huge
/// page has done that.
bool populate(std::uint8_t* segment) {
  *segment = 1;
  if (is_resident(segment, kSegmentBytes)) return true;
  const auto page_bytes = static_cast<std::size_t>(::getpagesize());
  for (std::size_t at = page_bytes; at < kSegmentBytes; at += page_bytes) segment[at] = 0;
  return false;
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
  const Lock lock(mutex_);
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
  const auto deleter = [this](SegmentMemory* memory) {
    free(memory->bytes);
    delete memory;
  };
  return {new SegmentMemory{.bytes = segment, .is_one_page = populate(segment)}, deleter};
}

void SegmentPool::free(std::uint8_t* segment) {
  ::madvise(segment, kSegmentBytes, MADV_DONTNEED);
  budget_->reserve_reclaimable(-kSegmentCharge);
  const Lock lock(mutex_);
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
    const Lock lock(mutex_);
    dirty_.push_back(memory);
  }
  mark_reclaimable(kMaxDirtySegments);
}

void SegmentPool::mark_reclaimable(std::size_t except_last) {
  if (except_last == 0 && budget_->wants_reclaimable() && !has_marked_all_.exchange(true)) {
    const Lock lock(mutex_);
    for (const auto& [region, used] : regions_) ::madvise(region, kRegionBytes, MADV_FREE);
  }
  // The count is bounded because other threads may keep writing.
  for (std::size_t i = 0; i < kMaxDirtySegments; ++i) {
    Memory memory;
    {
      const Lock lock(mutex_);
      if (dirty_.size() <= except_last) return;
      memory = dirty_.front().lock();
      dirty_.pop_front();
    }
    if (!memory) continue;
    memory->is_dirty = false;
    ::madvise(memory->bytes, kSegmentBytes, MADV_FREE);
  }
}

std::vector<std::uint32_t> SegmentPool::find_reclaimed(const SegmentTable& segments,
                                                       std::uint32_t& position) const {
  std::vector<std::uint32_t> found;
  if (!budget_->wants_reclaimable()) return found;
  const auto page_bytes = static_cast<std::size_t>(::getpagesize());
  std::size_t split = std::clamp(segments.size() / 4, kMinSplitSegments, kMaxSplitSegments);
  auto each = segments.upper_bound(position);
  for (std::size_t i = 0; i < std::min(segments.size(), kSegmentsPerSearch) && split > 0;
       ++i, ++each) {
    if (each == segments.end()) each = segments.begin();
    position = each->first;
    const SegmentMemory& memory = *each->second;
    const std::size_t bytes = memory.is_one_page ? 1 : kSegmentBytes;
    if (!memory.is_one_page) --split;
    // The probe comes first, because a load would map a lost page again.
    if (!is_resident(memory.bytes, bytes)) {
      found.push_back(position);
      continue;
    }
    for (std::size_t at = 0; at < bytes; at += page_bytes) touch(memory.bytes + at);
  }
  return found;
}

}  // namespace gradwire::nccl::history
