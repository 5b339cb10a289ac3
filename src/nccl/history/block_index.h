// The blocks that a connection has sent, and the search for the one that a new block repeats.
//
// Time is counted in blocks. The index remembers a block that is not stored only up to a horizon,
// so the gradients of a long job take a fixed amount of memory. A thinning sample of the older
// blocks stays, and a match with one of those reveals that the job's cycle needs a wider horizon.
#pragma once

#include <deque>

#include "nccl/history/budget.h"
#include "nccl/history/fingerprint.h"
#include "nccl/history/slot.h"

namespace gradwire::nccl::history {

/// The time of a block that is being sent.
struct Moment {
  std::uint64_t message = 0;
  std::uint64_t position = 0;  ///< of the block among all bytes of the connection
  std::chrono::steady_clock::time_point time;
};

/// What the sender knows of a block that the receiver keeps.
struct StoredBlock {
  Slot slot;
  Memory copy;  ///< null unless the block has changed
  std::uint64_t second_hash = 0;
  std::uint64_t last_write = 0, last_use = 0;  ///< numbers of messages
  std::uint64_t last_gain = 0;                 ///< the tick of that, or else of the first store
  bool has_gained = false;                     ///< it has served as a reference or for a delta
};

struct Block {
  Fingerprint print;  ///< if the block is stored, of the stored version
  Moment seen;
  std::uint64_t seen_tick = 0;
  std::uint32_t number = 0;
  std::uint8_t sightings = 0;  ///< counts up to 3, and is 0 in an unused entry
  bool has_changed = false;
  bool is_busy = false;  ///< a thread is encoding a new version
  std::unique_ptr<StoredBlock> stored;
};

class BlockIndex {
 public:
  explicit BlockIndex(Budget& budget) : budget_(&budget) {}
  ~BlockIndex() { budget_->reserve(-reserved_bytes_); }
  BlockIndex(const BlockIndex&) = delete;
  BlockIndex& operator=(const BlockIndex&) = delete;
  BlockIndex(BlockIndex&&) = delete;
  BlockIndex& operator=(BlockIndex&&) = delete;

  /// Returns the entry of an equal or similar block, whose fingerprint stays as it was, or a new
  /// one. An entry that is neither stored nor busy is valid only until the next call.
  Block& observe(const Fingerprint& print, const Moment& now);
  void update(Block& block, const Fingerprint& print);
  /// Frees the memory that a long cycle has taken, unless an entry is stored or busy.
  void shrink();

  std::uint64_t tick() const noexcept { return tick_; }
  /// The most ticks that have recently passed between two sightings of a block.
  std::uint64_t cycle() const noexcept;
  /// The same in time, since the connection began.
  std::chrono::steady_clock::duration longest_pause() const noexcept { return longest_pause_; }
  /// Estimates the memory that all recurring blocks would take at both ends.
  std::int64_t demand_bytes() const;
  /// Whether the budget has kept the horizon below the cycle.
  bool is_short() const noexcept { return horizon_ < cycle(); }

 private:
  /// Keys are never removed, so the entry may have changed or been reused since.
  struct Key {
    std::uint32_t tag = 0;  ///< 0 for an empty place
    std::uint32_t block = 0;
  };

  std::size_t home_of(std::uint64_t key) const;
  Key& place_of(std::uint64_t key);
  Block* find(std::uint64_t key);
  void prefetch(const Fingerprint& print, std::uint64_t position) const;
  void insert(std::uint64_t key, const Block& block);
  Block* find_similar(const Fingerprint& print, const Moment& now);
  Block& add(const Fingerprint& print);
  void record_repeat(const Block& block, const Moment& now);
  void adjust_horizon();
  void rebuild();

  /// This covers 200 MB, and takes about 3 MB that the budget does not count.
  static constexpr std::uint64_t kMinHorizon = 6144;

  Budget* budget_;
  std::int64_t reserved_bytes_ = 0;
  std::deque<Block> blocks_;
  std::vector<std::uint32_t> unused_;
  std::vector<Key> keys_;
  std::size_t key_count_ = 0;
  std::uint64_t tick_ = 0;
  std::uint64_t horizon_ = kMinHorizon;
  std::uint64_t last_gap_bytes_ = 0;             ///< between the sightings of the latest match
  std::array<std::uint64_t, 2> longest_gaps_{};  ///< in this period of a few cycles and the last
  std::uint64_t period_start_ = 0;
  std::chrono::steady_clock::duration longest_pause_{};
};

}  // namespace gradwire::nccl::history
