// Restores the pieces of one connection: docs/spec/history.md, section 1.
#pragma once

#include "nccl/block_table.h"
#include "nccl/history/receiver_history.h"
#include "transport/codec.h"

namespace gradwire::nccl {

class PieceDecoder final : public transport::Decoder {
 public:
  /// Without a monitor there is no history.
  explicit PieceDecoder(std::shared_ptr<history::Monitor> monitor) : history_(std::move(monitor)) {}

  void attach(transport::Socket control) override { history_.attach(std::move(control)); }
  void set_complete_messages(std::uint64_t count) override {
    history_.set_complete_messages(count);
  }
  std::uint64_t checksum(ByteSpan piece) const override;
  Outcome decode(ByteSpan payload, std::uint64_t checksum, std::span<std::uint8_t> piece) override;
  bool can_resume(ByteSpan payload) override;

  history::ReceiverHistory& stored_blocks() noexcept { return history_; }

 private:
  /// Returns false if the slot's segment has no memory.
  bool restore(const BlockRecord& record, ByteSpan body, std::span<std::uint8_t> block);

  history::ReceiverHistory history_;
};

}  // namespace gradwire::nccl
