// Restores the pieces of one connection: docs/spec/history.md, section 1.
#pragma once

#include "nccl/coding/block_table.h"
#include "nccl/history/monitor.h"
#include "transport/codec.h"

namespace gradwire::nccl {

class PieceDecoder final : public transport::Decoder {
 public:
  /// Without a monitor there is no history.
  explicit PieceDecoder(std::shared_ptr<history::Monitor> monitor) : monitor_(std::move(monitor)) {}
  ~PieceDecoder() override;

  std::uint32_t history_owner() const override { return monitor_ ? monitor_->registry().id() : 0; }
  void set_complete_messages(std::uint64_t count) override;
  std::uint64_t checksum(ByteSpan piece) const override;
  Outcome decode(ByteSpan payload, std::uint64_t checksum, std::uint64_t message,
                 std::span<std::uint8_t> piece) override;
  std::vector<transport::LostSegment> take_losses() override;

  /// Returns null until a piece has used the history.
  std::shared_ptr<history::StoredBlocks> stored_blocks();

 private:
  /// Takes a trailer of this message, and returns the blocks that it names.
  history::StoredBlocks& follow(const history::Trailer& trailer, std::uint64_t message);

  std::shared_ptr<history::Monitor> monitor_;
  Mutex mutex_;
  std::uint64_t history_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::shared_ptr<history::StoredBlocks> blocks_ GRADWIRE_GUARDED_BY(mutex_);
  /// These segments are released once the message that is their key is complete.
  std::multimap<std::uint64_t, std::uint32_t> releases_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::nccl
