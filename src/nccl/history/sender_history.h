// Ties a history to the sending end of a connection, and takes over that of an earlier one.
#pragma once

#include "nccl/history/monitor.h"
#include "transport/codec.h"

namespace gradwire::nccl::history {

/// Thread-safe, and pieces need not come in order.
class SenderHistory {
 public:
  /// The state of a piece that one thread is encoding.
  struct Piece {
    transport::OutgoingPiece outgoing;
    std::shared_ptr<SentBlocks> blocks;
    PieceCursor cursor;
    std::array<std::uint32_t, kReasonNames.size()> missed{};
    transport::CodingSample strong_deltas;
  };

  explicit SenderHistory(std::shared_ptr<Monitor> monitor);
  ~SenderHistory();

  void set_peer(std::uint32_t peer);
  void on_loss(const transport::LostSegment& loss);

  /// Takes the piece's blocks in order, and is otherwise like SentBlocks::choose().
  Choice choose(Piece& piece, ByteSpan block, std::uint64_t hash);
  /// Returns the trailer, which must be sent if the piece uses a slot or the trailer has a note.
  static Trailer finish(const Piece& piece);

 private:
  void begin(Piece& piece, ByteSpan block, std::uint64_t hash);

  std::shared_ptr<Monitor> monitor_;
  Mutex mutex_;
  std::shared_ptr<SentBlocks> blocks_ GRADWIRE_GUARDED_BY(mutex_);
  std::uint32_t peer_ GRADWIRE_GUARDED_BY(mutex_) = 0;  ///< 0 unless it has a history
  unsigned searches_ GRADWIRE_GUARDED_BY(mutex_) = 0;   ///< for a parked history
};

}  // namespace gradwire::nccl::history
