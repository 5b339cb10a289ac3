// Applies the retention policies to a stream of fingerprints, and says how to send each block.
//
// It has no clock, socket or lock, and never sees a block's bytes, so a simulation can drive it at
// the size of any model.
#pragma once

#include "nccl/history/block_index.h"
#include "nccl/history/segment_map.h"
#include "nccl/history/sightings.h"
#include "nccl/history/statistics.h"

namespace gradwire::nccl::history {

/// Accompanies the blocks of one piece. Those of several pieces may be interleaved.
struct PieceCursor {
  std::uint64_t message = 0;
  std::size_t offset = 0;           ///< of the piece in its message
  std::size_t remaining_bytes = 0;  ///< of the piece, after the current block
  bool is_first = true;
  bool is_cpu_short = false;  ///< The link is faster than compression.
  bool skips_rest = false;    ///< the planner need not see the remaining blocks
  std::uint32_t previous = kNoEntry;
  /// If this is set, blocks are recognized, but the receiver's history is neither read nor written.
  std::optional<Reason> refusal = std::nullopt;
  bool may_store = false;    ///< New blocks are admitted despite a refusal.
  bool makes_deltas = true;  ///< Otherwise blocks that change are neither admitted nor updated.
};

struct Plan {
  enum class Action : std::uint8_t { send, store, refer, send_delta } action = Action::send;
  Reason reason = Reason::warming_up;  ///< for sending or storing the whole block
  Slot slot = Slot(), copy = Slot();
  std::uint64_t needed_messages = 0;  ///< that must be complete before the slot is used
  std::uint64_t second_hash = 0;      ///< of the stored version
  std::uint32_t block = kNoEntry;
};

/// Memory at the two ends of a connection, in bytes.
struct Footprint {
  std::uint64_t sender = 0, receiver = 0;
};

class Planner {
 public:
  /// Provides the memory. Its functions must not call the planner.
  class Host {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
   public:
    virtual ~Host() = default;
    /// Accounts for the index. A negative size returns memory.
    virtual bool reserve(std::int64_t bytes) = 0;
    virtual bool allocate_copies(std::uint32_t segment) = 0;
    virtual void free_copies(std::uint32_t segment) = 0;
    /// The receiver may free this segment once so many messages are complete.
    virtual void release(std::uint32_t segment, std::uint64_t messages) = 0;
  };

  /// The counters of traffic and of segments begin at `origin`.
  explicit Planner(Host& host, std::uint64_t origin = 0);

  /// A plan to store a block or to send a delta must be followed by finish().
  Plan plan(const Fingerprint& print, PieceCursor& cursor);
  void finish(const Plan& plan, std::uint64_t second_hash, bool has_gained);
  bool knows(const Fingerprint& print);

  void on_dropped(std::uint32_t segment, bool is_memory_short);
  /// Gives up a segment of copies, and the receiver's memory for the same blocks.
  void drop_copies(std::uint32_t segment);
  /// Releases one of the receiver's segments, if there is any.
  void release_one();
  /// Forgets the admitted blocks if none is stored. The caller can free the result without a lock.
  BlockIndex take_index();

  std::uint64_t traffic_bytes() const noexcept { return now_.bytes; }
  std::uint64_t stored_bytes() const noexcept { return slots_.live_bytes(); }
  std::size_t segments() const noexcept { return slots_.size(); }
  std::uint64_t messages() const noexcept { return messages_; }
  std::size_t reserved_bytes() const noexcept { return reserved_bytes_; }
  /// Includes the sightings, for which nothing is reserved.
  std::size_t index_bytes() const noexcept;
  /// The memory with which every block that is worth keeping would be kept.
  Footprint demand() const noexcept;

 private:
  /// What is known, or presumed, about the last time that an unknown block was sent.
  struct Recurrence {
    Traffic gap;
    bool has_recurred_before = false, has_changed = false, is_shared = false, is_presumed = false;
  };

  /// Where nothing has recurred for long, only anchors are examined, which saves CPU time.
  bool is_quiet(const PieceCursor& cursor) const {
    return blocks_without_repeat_ > Sightings::kRecentBlocks / (cursor.is_cpu_short ? 16 : 1);
  }
  void skip_rest(std::size_t bytes, PieceCursor& cursor);

  Plan plan_unknown(const Fingerprint& print, PieceCursor& cursor);
  Plan plan_known(Block& block, const Fingerprint& print, PieceCursor& cursor);
  Plan plan_earlier_version(Block& overwritten, const Fingerprint& print, PieceCursor& cursor);
  Plan admit(const Fingerprint& print, const Recurrence& recurrence, Block* sibling,
             PieceCursor& cursor);
  Plan write(Block& block, const Fingerprint& print, std::uint64_t message);
  void record_sighting(Block& block, std::uint64_t gap, PieceCursor& cursor);
  void record_demand(std::size_t bytes, std::uint64_t gap, bool needs_copy, bool is_shared);
  void record_new_bytes(std::size_t bytes);
  void record_gain(Block& block);

  std::optional<Reason> make_space(std::size_t bytes, bool needs_copy);
  bool make_space_for_copy(std::size_t bytes);
  bool make_space_in_index();
  bool is_before(std::uint64_t time) const {
    return static_cast<std::int64_t>(time - now_.bytes) > 0;
  }
  std::uint64_t retry_time() const { return now_.bytes + meter_.cycle_bytes() / 2; }

  void sweep();
  void evict(Block& block, Eviction reason);
  void remove_slot(Block& block);
  void remove_copy(Block& block);
  void release(std::uint32_t segment);

  Host* host_;
  BlockIndex index_;
  Sightings sightings_;
  SegmentMap slots_, copies_;
  AdmissionPolicy admission_;
  CycleMeter meter_;

  Traffic now_;
  std::uint64_t messages_ = 0;
  std::uint64_t useful_bytes_ = 0;
  std::size_t reserved_bytes_ = 0;
  std::size_t busy_blocks_ = 0;

  Recurrence presumed_;
  std::size_t presumed_blocks_ = 0;  ///< so many further blocks are taken to recur like that
  std::size_t blocks_without_repeat_ = 0;

  /// After memory was refused at an end, it is not asked for again before this much traffic.
  std::uint64_t sender_retry_, receiver_retry_;
  std::uint32_t sweep_position_ = 0, blocks_since_sweep_ = 0;
  bool is_memory_wanted_ = false;  ///< since the last sweep
};

}  // namespace gradwire::nccl::history
