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

std::string counter_path(const Settings& settings, const char* suffix) {
  return settings.shared_path.empty() ? "" : settings.shared_path + suffix;
}

void raise_peak(std::atomic<std::int64_t>& peak, std::int64_t value) {
  if (value > peak) peak = value;
}

}  // namespace

Peaks& peaks() {
  static Peaks values;
  return values;
}

Budget::Budget(Settings settings)
    : settings_(std::move(settings)),
      held_(counter_path(settings_, ".held"), settings_.ranks_on_node),
      demand_(counter_path(settings_, ".demand"), settings_.ranks_on_node) {}

Budget::~Budget() {
  for (void* const region : regions_) ::munmap(region, kRegionBytes);
}

void Budget::measure() {
  const FreeMemory memory = settings_.read_free_memory();
  const std::int64_t without_histories = memory.available + held_.sum();
  // Whatever the budget, this much stays free for the job to grow into until the next check.
  const std::int64_t margin = memory.total / 8;
  limit_ =
      std::min(settings_.budget_bytes.value_or(without_histories / 4), without_histories - margin);
  threshold_ = without_histories - margin * 3 / 4;
  if (!settings_.budget_bytes) threshold_ = std::min(threshold_, without_histories / 3);
  next_measurement_ = std::chrono::steady_clock::now() + settings_.check_interval;
}

// The bytes are added before the sum is checked, so two processes cannot both take the last ones.
bool Budget::reserve_locked(std::int64_t bytes) {
  if (bytes > 0 && std::chrono::steady_clock::now() >= next_measurement_) measure();
  held_.add(bytes);
  const bool fits = bytes <= 0 || held_.sum() <= limit_;
  if (!fits) held_.add(-bytes);
  raise_peak(peaks().held_bytes, held_.own());
  return fits;
}

bool Budget::reserve(std::int64_t bytes) {
  const std::scoped_lock lock(mutex_);
  return reserve_locked(bytes);
}

std::int64_t Budget::held_bytes() {
  const std::scoped_lock lock(mutex_);
  return held_.own();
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
  held_.add(-kSegmentCharge);
}

double Budget::excess_share() {
  const std::scoped_lock lock(mutex_);
  if (held_.own() == 0) return 0;
  measure();
  const std::int64_t held = held_.sum();
  if (held <= threshold_) return 0;
  return std::min(1 - static_cast<double>(limit_) / static_cast<double>(held), 1.0);
}

void Budget::add_demand(std::int64_t bytes, bool is_short) {
  const std::scoped_lock lock(mutex_);
  demand_.add(bytes);
  // During a shortage the histories may have forgotten a part of what they need.
  peak_demand_ = std::max(peak_demand_, demand_.sum());
  has_been_short_ |= is_short;
  if (has_been_short_) raise_peak(peaks().sufficient_bytes, peak_demand_);
}

}  // namespace gradwire::nccl::history
