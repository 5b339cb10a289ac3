// The blocks that the receiving end of a connection keeps. The sender decides what goes where.
#pragma once

#include "nccl/history/control_socket.h"
#include "nccl/history/monitor.h"
#include "nccl/history/slot.h"

namespace gradwire::nccl::history {

/// Thread-safe. The order of the pieces keeps threads from using the same slot at once.
class ReceiverHistory {
 public:
  /// Without a monitor it keeps nothing.
  explicit ReceiverHistory(std::shared_ptr<Monitor> monitor) : monitor_(std::move(monitor)) {}
  ~ReceiverHistory();
  ReceiverHistory(const ReceiverHistory&) = delete;
  ReceiverHistory& operator=(const ReceiverHistory&) = delete;
  ReceiverHistory(ReceiverHistory&&) = delete;
  ReceiverHistory& operator=(ReceiverHistory&&) = delete;

  void attach(transport::Socket control);
  void set_complete_messages(std::uint64_t count) noexcept { complete_messages_ = count; }

  /// Keeps the block if its segment has memory. Throws Error(corrupt) if it does not fit there.
  void store(Slot slot, ByteSpan block);
  /// Throws Error(corrupt) unless the slot holds a block of this size.
  Memory find(Slot slot, std::size_t bytes);

 private:
  struct Segment {
    Memory memory;                                     ///< null if there was none to spare
    std::array<std::uint16_t, kSegmentPages> sizes{};  ///< of the blocks, by their first page
    bool is_dropped = false;                           ///< the sender has been told to release it
  };

  void open_segment(std::uint32_t number);
  void free_released_segments();
  void check(double excess_share);

  std::shared_ptr<Monitor> monitor_;
  std::mutex mutex_;
  ControlSocket control_;
  std::map<std::uint32_t, Segment> segments_;
  std::vector<Notice> releases_;  ///< of segments that open messages may still use
  std::atomic<std::uint64_t> complete_messages_ = 0;
};

}  // namespace gradwire::nccl::history
