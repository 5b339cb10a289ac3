// Restores the pieces of one connection: docs/spec/history.md, section 1.
#pragma once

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
  std::uint64_t decode(ByteSpan payload, std::span<std::uint8_t> piece) override;

  history::ReceiverHistory& stored_blocks() noexcept { return history_; }

 private:
  history::ReceiverHistory history_;
};

}  // namespace gradwire::nccl
