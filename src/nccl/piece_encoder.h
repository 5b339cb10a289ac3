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

  bool uses_control_socket() const override { return history_ != nullptr; }
  void attach(transport::Socket control) override { history_->attach(std::move(control)); }
  bool is_ready() override { return !history_ || history_->is_ready(); }
  bool try_release(std::uint64_t message, transport::Clock::duration waited) override {
    return !history_ || history_->try_release(message, waited);
  }
  transport::EncodedPiece encode(const transport::OutgoingPiece& piece,
                                 std::span<std::uint8_t> out) override;

 private:
  std::unique_ptr<history::SenderHistory> history_;
};

}  // namespace gradwire::nccl
