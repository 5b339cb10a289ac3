// The policies that decide what a history keeps and evicts: docs/spec/history.md, section 5.
//
// They take samples and return decisions. Time is mostly counted in bytes of traffic, so a slow
// job, a fast one and a simulated one get the same decisions.
#pragma once

#include <array>
#include <chrono>
#include <cstdint>

namespace gradwire::nccl::history {

/// A point in a history's traffic, or the distance between two. The counters may wrap around.
struct Traffic {
  std::uint64_t bytes = 0;
  std::uint64_t new_bytes = 0;  ///< those that would be sent whole even with unlimited memory
};

constexpr Traffic operator-(const Traffic& a, const Traffic& b) {
  return {.bytes = a.bytes - b.bytes, .new_bytes = a.new_bytes - b.new_bytes};
}

/// The longest of a series of gaps. One that has not recurred for four times its length is dropped.
class LongestGap {
 public:
  void record(std::uint64_t gap, std::uint64_t now);
  std::uint64_t bytes() const noexcept { return bytes_; }

 private:
  std::uint64_t bytes_ = 0, confirmed_ = 0;
};

struct WorkingSet {
  std::uint64_t blocks = 0;
  std::uint64_t copies = 0, stored = 0;  ///< their bytes at the sender and at the receiver
};

/// Measures the job's cycle, and the memory that all its recurring blocks would take.
class CycleMeter {
 public:
  /// Takes a block that is worth keeping, whether or not there is memory for it.
  void record(std::uint64_t gap, std::uint64_t now, const WorkingSet& block);
  /// Seven eighths of the recurring bytes return within this much traffic.
  std::uint64_t cycle_bytes() const noexcept { return gap_of_all_but(8); }
  WorkingSet working_set() const noexcept;

 private:
  /// Returns a power of two above the gaps of all bytes except one part in so many.
  std::uint64_t gap_of_all_but(std::uint64_t parts) const noexcept;

  std::array<std::uint64_t, 64> bytes_by_gap_{};  ///< by the gap's number of bits
  std::uint64_t period_start_ = 0, period_bytes_ = 0;
  WorkingSet current_, previous_;  ///< of the blocks whose gap spans the start of a period
};

/// Decides whether a block that has recurred is stored.
class AdmissionPolicy {
 public:
  enum class Decision : std::uint8_t { store, too_rare, wait_for_third_sighting };
  struct Sample {
    std::uint64_t bytes = 0;
    Traffic gap;  ///< since the block was last sent
    bool has_recurred_before = false;
    std::uint64_t working_set = 0;  ///< the bytes that are known to be worth keeping
  };

  Decision decide(const Sample& sample);
  void record_new_bytes(std::uint64_t bytes);
  /// Takes a stored block that has gained for the first time, or was evicted before that.
  void record_outcome(bool has_gained);

 private:
  static constexpr std::int64_t kInitialCredit = 1024;

  std::uint64_t rare_bytes_ = 0;  ///< that were refused, beyond a tolerated share of the traffic
  std::int64_t credit_ = kInitialCredit;
};

enum class Eviction : std::uint8_t { keep, never_gained, no_longer_sent };

struct EvictionSample {
  std::uint64_t age = 0;          ///< the traffic since the block last gained, or was admitted
  std::uint64_t longest_gap = 0;  ///< of this block
  bool has_gained = false;
  std::uint64_t cycle_bytes = 0;
  std::uint64_t useful_bytes = 0;  ///< of all blocks that have gained
  bool is_memory_wanted = false;   ///< another block has just been refused for lack of it
};

Eviction decide_eviction(const EvictionSample& sample);

/// Decides when a history whose traffic has all but stopped gives up its memory.
class IdlePolicy {
 public:
  using Duration = std::chrono::steady_clock::duration;
  struct Sample {
    Duration elapsed{};  ///< since the previous sample
    std::uint64_t traffic_bytes = 0, stored_bytes = 0;
  };

  explicit IdlePolicy(Duration min_lifetime) : lifetime_(min_lifetime) {}

  bool has_expired(const Sample& sample);
  Duration idle_time() const noexcept { return idle_time_; }
  Duration lifetime() const noexcept { return lifetime_; }

 private:
  Duration lifetime_;
  Duration idle_time_{};
  std::uint64_t idle_since_bytes_ = 0;
};

}  // namespace gradwire::nccl::history
