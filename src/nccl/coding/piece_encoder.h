// Writes the pieces of one connection: docs/spec/history.md, section 1. It continues the history of
// an earlier connection if that knows the same blocks.
#pragma once

#include "nccl/history/monitor.h"
#include "transport/codec.h"

namespace gradwire::nccl {

class PieceEncoder final : public transport::Encoder {
 public:
  /// Without a monitor there is no history.
  explicit PieceEncoder(std::shared_ptr<history::Monitor> monitor);
  ~PieceEncoder() override;

  bool has_history() const override { return monitor_ != nullptr; }
  void set_peer(std::uint32_t owner) override { peer_ = owner; }
  bool may_continue_history() const override { return monitor_->registry().has_parked(peer_); }
  void on_loss(const transport::LostSegment& loss) override;
  transport::EncodedPiece encode(const transport::OutgoingPiece& piece,
                                 std::span<std::uint8_t> out) override;

 private:
  /// Returns the history for this piece, and its cursor.
  std::pair<std::shared_ptr<history::SentBlocks>, history::PieceCursor> begin(
      const transport::OutgoingPiece& piece, ByteSpan block, std::uint64_t hash);

  std::shared_ptr<history::Monitor> monitor_;
  std::uint32_t peer_ = 0;  ///< 0 unless it has a history
  Mutex mutex_;
  std::shared_ptr<history::SentBlocks> blocks_ GRADWIRE_GUARDED_BY(mutex_);
  unsigned searches_ GRADWIRE_GUARDED_BY(mutex_) = 0;  ///< for a parked history
};

}  // namespace gradwire::nccl
