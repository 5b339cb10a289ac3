// Writes the pieces of one connection: docs/spec/history.md, section 1.
#pragma once

#include "nccl/history/sender_history.h"
#include "transport/codec.h"

namespace gradwire::nccl {

class PieceEncoder final : public transport::Encoder {
 public:
  /// Without a monitor there is no history.
  explicit PieceEncoder(const std::shared_ptr<history::Monitor>& monitor)
      : history_(monitor ? std::make_unique<history::SenderHistory>(monitor) : nullptr) {}

  bool has_history() const override { return history_ != nullptr; }
  void set_peer(std::uint32_t owner) override { history_->set_peer(owner); }
  void on_loss(const transport::LostSegment& loss) override { history_->on_loss(loss); }
  transport::EncodedPiece encode(const transport::OutgoingPiece& piece,
                                 std::span<std::uint8_t> out) override;

 private:
  std::unique_ptr<history::SenderHistory> history_;
};

}  // namespace gradwire::nccl
