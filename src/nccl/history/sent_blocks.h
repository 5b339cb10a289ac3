// The sending end of a history, which carries out the planner's decisions on real bytes. It can
// outlive its connection, and serve a later one to the same process.
#pragma once

#include "nccl/history/planner.h"
#include "nccl/history/pressure.h"
#include "nccl/history/segment_pool.h"
#include "transport/codec.h"

namespace gradwire::nccl::history {

struct Delta {
  ByteSpan body;  ///< It stays valid until this thread makes the next delta.
  bool is_strong = false;
  transport::CodingSample fast_coding;
};

struct Choice {
  enum class Form : std::uint8_t { whole, reference, delta } form = Form::whole;
  Reason reason = Reason::not_repeated;  ///< for a whole block
  Slot slot = {};    // NOLINT(*-redundant-member-init): for designated initializers
  Delta delta = {};  // NOLINT(*-redundant-member-init)
  std::uint64_t needed_messages = 0;  ///< that must be complete before the slot is used
};

/// Thread-safe, and blocks need not come in order. Bytes are only touched outside the lock.
class SentBlocks final : private Planner::Host {
 public:
  explicit SentBlocks(SegmentPool& pool);
  ~SentBlocks() override;

  /// Takes the number of a message on the current connection.
  PieceCursor begin_piece(std::uint64_t message) const { return {.message = base_ + message}; }
  /// The block must be sent as chosen. Unless `strong` is null, the strong delta is tried too,
  /// and measured there.
  Choice choose(ByteSpan block, std::uint64_t hash, PieceCursor& cursor,
                transport::CodingSample* strong);
  bool knows(const Fingerprint& print);
  /// Returns the memory outside the budget if no block is stored, and otherwise 0.
  std::size_t unused_bytes();

  /// Returns the piece's trailer with the next note, and tells the budget what the history needs.
  Trailer take_trailer(const PieceCursor& cursor);
  void on_loss(const transport::LostSegment& loss);

  /// Stops storing for good and returns true, unless a block has been stored already.
  bool retire_if_unused();
  /// Ends the current connection, and prepares for the next.
  void disconnect();

  /// Gives back memory. Returns whether the history is still worth keeping without a connection.
  bool check(const Pressure& pressure, bool is_connected);

 private:
  // The planner calls these.
  bool reserve(std::int64_t bytes) override GRADWIRE_REQUIRES(mutex_);
  bool allocate_copies(std::uint32_t segment) override GRADWIRE_REQUIRES(mutex_);
  void free_copies(std::uint32_t segment) override GRADWIRE_REQUIRES(mutex_) {
    copies_.erase(segment);
  }
  void release(std::uint32_t segment, std::uint64_t messages) override GRADWIRE_REQUIRES(mutex_);

  std::uint64_t on_connection(std::uint64_t messages) const {
    return std::max(messages, base_) - base_;
  }
  void give_back(std::uint32_t segment) GRADWIRE_REQUIRES(mutex_);
  void publish_demand() GRADWIRE_REQUIRES(mutex_);
  void let_pieces_pass() GRADWIRE_REQUIRES(mutex_);

  SegmentPool* pool_;
  std::uint64_t id_, seed_;
  std::uint64_t base_ = 0;  ///< counts the messages of earlier connections
  Mutex mutex_;
  Planner planner_ GRADWIRE_GUARDED_BY(mutex_){*this};
  IdlePolicy idle_ GRADWIRE_GUARDED_BY(mutex_);
  SegmentTable copies_ GRADWIRE_GUARDED_BY(mutex_);
  std::uint32_t search_position_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  /// The receiver may free each of these segments once so many messages are complete.
  std::map<std::uint32_t, std::uint64_t> releases_ GRADWIRE_GUARDED_BY(mutex_);
  /// An abort may have kept the latest releases from the receiver, so the next connection has them.
  std::deque<std::uint32_t> sent_releases_ GRADWIRE_GUARDED_BY(mutex_);
  std::uint32_t noted_segments_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::uint32_t noted_seconds_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::int64_t demand_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  bool is_retired_ GRADWIRE_GUARDED_BY(mutex_) = false;
  bool has_stored_ GRADWIRE_GUARDED_BY(mutex_) = false;
  bool was_refused_ GRADWIRE_GUARDED_BY(mutex_) = false;
};

}  // namespace gradwire::nccl::history
