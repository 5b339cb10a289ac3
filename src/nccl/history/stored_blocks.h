// The receiving end of a history. The sender decides what goes where, but this end frees memory
// without asking. It can outlive its connection, and serve a later one from the same process.
#pragma once

#include "nccl/history/pressure.h"
#include "nccl/history/segment_pool.h"
#include "transport/codec.h"

namespace gradwire::nccl::history {

/// Thread-safe. The order of the pieces keeps threads from using the same slot at once.
class StoredBlocks {
 public:
  explicit StoredBlocks(SegmentPool& pool) : pool_(&pool) {}
  ~StoredBlocks() { pool_->budget().add_demand(-demand_bytes_, false); }

  /// Keeps the block, unless its segment was refused or lost.
  void store(Slot slot, ByteSpan block);
  /// Returns null unless the segment has memory.
  Memory find(std::uint32_t segment);
  void record_write(const Memory& memory) { pool_->record_write(memory); }
  /// Frees a segment whose content has turned out wrong.
  void lose(std::uint32_t segment);
  /// Returns the new losses, and earlier ones of which the sender seems unaware.
  std::vector<transport::LostSegment> take_losses();

  void release(std::uint32_t segment);
  void set_demand(std::uint32_t segments);
  void set_lifetime(std::chrono::seconds lifetime);

  void connect() noexcept { ++connections_; }
  void disconnect() noexcept { --connections_; }
  /// Gives back memory. Returns whether the history is still worth keeping.
  bool check(const Pressure& pressure);

 private:
  Memory open(std::uint32_t segment);
  /// The caller can free the result without the lock.
  Memory remove(std::uint32_t segment, bool is_memory_short) GRADWIRE_REQUIRES(mutex_);

  SegmentPool* pool_;
  std::atomic<int> connections_ = 0;
  Mutex mutex_;
  SegmentTable segments_ GRADWIRE_GUARDED_BY(mutex_);
  /// The sender has not released these segments yet. The value says whether memory was short.
  std::map<std::uint32_t, bool> lost_ GRADWIRE_GUARDED_BY(mutex_);
  std::map<std::uint32_t, bool> unreported_ GRADWIRE_GUARDED_BY(mutex_);
  std::uint32_t search_position_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::int64_t demand_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::chrono::seconds senders_lifetime_ GRADWIRE_GUARDED_BY(mutex_){};
  std::chrono::steady_clock::duration idle_time_ GRADWIRE_GUARDED_BY(mutex_){};
};

}  // namespace gradwire::nccl::history
