#include "nccl/history/budget.h"

#include <algorithm>

#include <sys/mman.h>

#include "nccl/history/slot.h"

namespace gradwire::nccl::history {
namespace {

/// A mapping per segment would exhaust the 65,530 that Linux allows a process. One segment of each
/// region is lost to alignment, and never gets pages.
constexpr std::size_t kRegionSegments = 64;
constexpr std::size_t kRegionBytes = (kRegionSegments + 1) * kSegmentBytes;
constexpr auto kSegmentCharge = static_cast<std::int64_t>(kSegmentBytes);

void raise_peak(std::atomic<std::int64_t>& peak, std::int64_t value) {
  if (value > peak) peak = value;
}

}  // namespace

Peaks& peaks() {
  static Peaks values;
  return values;
}

Budget::Budget(Settings settings) : settings_(std::move(settings)), limits_(settings_) {}

Budget::~Budget() {
  for (void* const region : regions_) ::munmap(region, kRegionBytes);
}

void Budget::measure() {
  limits_.measure();
  next_measurement_ = std::chrono::steady_clock::now() + settings_.check_interval;
}

bool Budget::reserve_locked(std::int64_t bytes) {
  if (bytes > 0 && std::chrono::steady_clock::now() >= next_measurement_) measure();
  const bool fits = limits_.reserve(bytes);
  raise_peak(peaks().held_bytes, limits_.held_bytes());
  return fits;
}

bool Budget::reserve(std::int64_t bytes) {
  const std::scoped_lock lock(mutex_);
  return reserve_locked(bytes);
}

std::int64_t Budget::held_bytes() {
  const std::scoped_lock lock(mutex_);
  return limits_.held_bytes();
}

BudgetState Budget::state() {
  const std::scoped_lock lock(mutex_);
  measure();
  return limits_.state();
}

bool Budget::map_region() {
  void* const region = ::mmap(nullptr, kRegionBytes, PROT_READ | PROT_WRITE,
                              MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (region == MAP_FAILED) return false;
  regions_.push_back(region);
  ::madvise(region, kRegionBytes, MADV_HUGEPAGE);
  // A forked data loader would otherwise keep the old version of every page that changes.
  ::madvise(region, kRegionBytes, MADV_DONTFORK);
  std::uint8_t* const first = static_cast<std::uint8_t*>(region) +
                              -reinterpret_cast<std::uintptr_t>(region) % kSegmentBytes;
  for (std::size_t i = kRegionSegments; i-- > 0;) unused_.push_back(first + i * kSegmentBytes);
  return true;
}

Memory Budget::allocate() {
  std::unique_lock lock(mutex_);
  if ((unused_.empty() && !map_region()) || !reserve_locked(kSegmentCharge)) return nullptr;
  std::uint8_t* const segment = unused_.back();
  unused_.pop_back();
  lock.unlock();
  return {segment, [this](std::uint8_t* own) { free_segment(own); }};
}

void Budget::free_segment(std::uint8_t* segment) {
  ::madvise(segment, kSegmentBytes, MADV_DONTNEED);
  const std::scoped_lock lock(mutex_);
  unused_.push_back(segment);
  limits_.reserve(-kSegmentCharge);
}

double Budget::excess_share() {
  const std::scoped_lock lock(mutex_);
  if (limits_.held_bytes() == 0) return 0;
  measure();
  return limits_.excess_share();
}

void Budget::add_demand(std::int64_t bytes, bool is_short) {
  const std::scoped_lock lock(mutex_);
  // During a shortage the histories may have forgotten a part of what they need.
  peak_demand_ = std::max(peak_demand_, limits_.set_demand(demand_ += bytes));
  has_been_short_ |= is_short;
  if (has_been_short_) raise_peak(peaks().sufficient_bytes, peak_demand_);
}

}  // namespace gradwire::nccl::history
