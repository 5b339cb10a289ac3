// The receiving end of a history. The sender decides what goes where, but this end frees memory
// without asking. It can outlive its connection, and serve a later one from the same process.
#pragma once

#include "nccl/history/control_socket.h"
#include "nccl/history/pressure.h"
#include "nccl/history/segment_pool.h"

namespace gradwire::nccl::history {

/// Thread-safe. The order of the pieces keeps threads from using the same slot at once.
class StoredBlocks {
 public:
  explicit StoredBlocks(SegmentPool& pool) : pool_(&pool) {}
  ~StoredBlocks() { pool_->budget().add_demand(-demand_bytes_, false); }
  StoredBlocks(const StoredBlocks&) = delete;
  StoredBlocks& operator=(const StoredBlocks&) = delete;
  StoredBlocks(StoredBlocks&&) = delete;
  StoredBlocks& operator=(StoredBlocks&&) = delete;

  /// Returns null unless the segment has memory.
  Memory find(std::uint32_t segment);
  /// The same, but it tries to allocate a segment that is new.
  Memory open(std::uint32_t segment);
  /// Frees a segment whose content has turned out wrong.
  void lose(std::uint32_t segment);
  void release(std::uint32_t segment);
  void on_forecast(const Notice& forecast);

  /// From now on the notices go to this socket, beginning with the state of every segment.
  void connect(const ControlSocket& control);
  void disconnect(const ControlSocket& control);
  void send_notices(ControlSocket& control);
  /// Gives back memory. Returns whether the history is still worth keeping.
  bool check(const Pressure& pressure);

 private:
  /// The caller can free the result without the lock.
  Memory remove(std::uint32_t segment, Notice::Kind kind);

  SegmentPool* pool_;
  std::mutex mutex_;
  SegmentTable segments_;
  std::set<std::uint32_t> dropped_;  ///< that the sender has not released yet
  std::uint32_t search_position_ = 0;
  const ControlSocket* control_ = nullptr;  ///< identifies the current connection
  std::vector<Notice> outbox_;
  std::int64_t demand_bytes_ = 0;
  std::chrono::seconds senders_lifetime_{};
  std::chrono::steady_clock::duration idle_time_{};
};

}  // namespace gradwire::nccl::history
