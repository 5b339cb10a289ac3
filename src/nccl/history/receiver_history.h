// Ties a history to the receiving end of a connection: it handles the control socket, acknowledges
// restored pieces, and asks for lost blocks.
#pragma once

#include "nccl/history/monitor.h"

namespace gradwire::nccl::history {

/// Thread-safe.
class ReceiverHistory final : private Monitor::Client {
 public:
  /// Without a monitor it keeps nothing.
  explicit ReceiverHistory(std::shared_ptr<Monitor> monitor) : monitor_(std::move(monitor)) {}
  ~ReceiverHistory() override;
  ReceiverHistory(const ReceiverHistory&) = delete;
  ReceiverHistory& operator=(const ReceiverHistory&) = delete;
  ReceiverHistory(ReceiverHistory&&) = delete;
  ReceiverHistory& operator=(ReceiverHistory&&) = delete;

  void attach(transport::Socket control);
  void set_complete_messages(std::uint64_t count);

  /// Precedes the other calls for a piece. It returns the blocks that were requested for it, if
  /// any. Throws Error if the trailer is invalid, or if those blocks can no longer come.
  std::optional<Bytes> begin_piece(const Trailer& trailer);
  /// Keeps the block if its segment has memory.
  void store(Slot slot, ByteSpan block);
  /// Returns null unless the segment has memory.
  Memory find(std::uint32_t segment) { return blocks_ ? blocks_->find(segment) : nullptr; }
  void record_write(const Memory& memory) { monitor_->pool().record_write(memory); }

  void acknowledge(std::uint64_t ticket, std::size_t piece_bytes);
  /// Asks for the blocks that could not be restored from these segments, and frees the segments.
  void request(std::uint64_t ticket, std::span<const std::uint32_t> segments);
  /// Whether the requested blocks have come, or never will.
  bool is_answered(std::uint64_t ticket);

 private:
  void check(const Pressure& /*pressure*/) override {}
  bool serve() override;
  bool try_settle() override;

  bool exchange_notices();
  void keep_resent(std::uint64_t ticket, Bytes blocks);
  std::optional<Bytes> take_resent(std::uint64_t ticket);
  /// Returns false if the ticket was secured before.
  bool secure(std::uint64_t ticket);
  void send_acknowledgment();

  std::shared_ptr<Monitor> monitor_;
  std::mutex mutex_;
  ControlSocket control_;
  bool is_attached_ = false;
  std::uint64_t history_ = 0;
  std::shared_ptr<StoredBlocks> blocks_;  ///< set once, by the first piece that uses a slot
  std::optional<Notice> forecast_;
  std::deque<Notice> releases_;  ///< of segments that open messages may still use
  std::atomic<std::uint64_t> complete_messages_ = 0;

  /// A ticket is secured once its piece is restored or its blocks are here. That holds for all up
  /// to `secured_`, and for those in the set.
  std::uint64_t secured_ = 0, acknowledged_ = 0;
  std::set<std::uint64_t> secured_later_, requested_;
  std::size_t unacknowledged_bytes_ = 0;
  std::map<std::uint64_t, Bytes> resent_;
  std::size_t resent_bytes_ = 0;
};

}  // namespace gradwire::nccl::history
