#include "nccl/history/retention.h"

#include <algorithm>
#include <bit>
#include <numeric>
#include <utility>

namespace gradwire::nccl::history {
namespace {

constexpr unsigned kMinCycleBits = 22;
/// Blocks that recur more seldom than the others are stored if they are one part in this many of
/// the bytes that are still sent whole.
constexpr std::uint64_t kWorthwhileParts = 6;

}  // namespace

void LongestGap::record(std::uint64_t gap, std::uint64_t now) {
  if (gap > bytes_ || now - confirmed_ > 4 * bytes_) bytes_ = gap;
  if (4 * gap >= 3 * bytes_) confirmed_ = now;
}

// Of a block's gaps exactly one spans the start of a period, so it is counted once, although no
// list of the blocks exists.
void CycleMeter::record(std::uint64_t gap, std::uint64_t now, const WorkingSet& block) {
  bytes_by_gap_[std::min<std::size_t>(std::bit_width(gap), 60)] += block.stored;
  const bool is_first = period_bytes_ == 0;
  if (now - period_start_ >= period_bytes_) period_bytes_ = gap_of_all_but(128) * 3 / 2;
  if (is_first || now - period_start_ >= period_bytes_) {
    period_start_ = now;
    previous_ = std::exchange(current_, {});
    for (std::uint64_t& bytes : bytes_by_gap_) bytes /= 2;
  }
  if (gap <= now - period_start_) return;
  current_.blocks += block.blocks;
  current_.copies += block.copies;
  current_.stored += block.stored;
}

std::uint64_t CycleMeter::gap_of_all_but(std::uint64_t parts) const noexcept {
  std::uint64_t ignored = std::reduce(bytes_by_gap_.begin(), bytes_by_gap_.end()) / parts;
  std::size_t bits = bytes_by_gap_.size() - 1;
  for (; bits > kMinCycleBits && bytes_by_gap_[bits] <= ignored; --bits)
    ignored -= bytes_by_gap_[bits];
  return std::uint64_t{1} << bits;
}

WorkingSet CycleMeter::working_set() const noexcept {
  return {
      .blocks = std::max(current_.blocks, previous_.blocks),
      .copies = std::max(current_.copies, previous_.copies),
      .stored = std::max(current_.stored, previous_.stored),
  };
}

AdmissionPolicy::Decision AdmissionPolicy::decide(const Sample& sample) {
  const std::uint64_t repeated_meanwhile = sample.gap.bytes - sample.gap.new_bytes;
  const bool is_rare = repeated_meanwhile > std::max(sample.gap.bytes / 64, 2 * sample.working_set);
  if (is_rare && sample.gap.new_bytes > kWorthwhileParts * (sample.working_set + rare_bytes_)) {
    rare_bytes_ += sample.bytes;
    return Decision::too_rare;
  }
  // Activations that are recomputed once are sent twice, and then never again.
  if (credit_ < 0 && !sample.has_recurred_before) return Decision::wait_for_third_sighting;
  return Decision::store;
}

void AdmissionPolicy::record_new_bytes(std::uint64_t bytes) {
  rare_bytes_ -= std::min(rare_bytes_, bytes / kWorthwhileParts);
}

void AdmissionPolicy::record_outcome(bool has_gained) {
  credit_ = std::clamp(credit_ + (has_gained ? 1 : -8), -kInitialCredit, 256 * kInitialCredit);
}

// Weights recur in a cycle, in which evicting the least recently used block would leave no match.
// So only a block that is overdue goes. The multiples of the useful bytes outlast a checkpoint.
Eviction decide_eviction(const EvictionSample& sample) {
  const std::uint64_t passes = sample.is_memory_wanted || !sample.has_gained ? 4 : 16;
  const std::uint64_t patience =
      std::max({2 * sample.longest_gap, 2 * sample.cycle_bytes, passes * sample.useful_bytes});
  if (sample.age <= patience) return Eviction::keep;
  return sample.has_gained ? Eviction::no_longer_sent : Eviction::never_gained;
}

bool IdlePolicy::has_expired(const Sample& sample) {
  if (sample.traffic_bytes - idle_since_bytes_ > sample.stored_bytes / 8) {
    // A job that has come back from a pause is likely to pause again.
    lifetime_ = std::max(lifetime_, 4 * std::exchange(idle_time_, {}));
    idle_since_bytes_ = sample.traffic_bytes;
  } else {
    idle_time_ += sample.elapsed;
  }
  return idle_time_ > lifetime_;
}

}  // namespace gradwire::nccl::history
