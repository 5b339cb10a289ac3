#include "nccl/history/resend_window.h"

#include <algorithm>
#include <utility>

#include "nccl/history/block_copy.h"
#include "nccl/history/statistics.h"

namespace gradwire::nccl::history {

std::uint64_t ResendWindow::add(std::uint64_t message, std::vector<ByteSpan> blocks) {
  const std::uint64_t ticket = first_ticket_ + pieces_.size();
  std::size_t bytes = 0;
  for (const ByteSpan block : blocks) bytes += block.size();
  pieces_.push_back({.message = message, .blocks = std::move(blocks), .bytes = bytes, .copy = {}});
  borrowed_.emplace(message, ticket);
  bytes_ += bytes;
  return ticket;
}

void ResendWindow::copy(std::uint64_t message) {
  for (auto each = borrowed_.lower_bound(message);
       each != borrowed_.end() && each->first == message; each = borrowed_.erase(each)) {
    Piece& piece = pieces_[each->second - first_ticket_];
    // The buffer that was returned last is the most likely to be in the cache.
    if (!spare_.empty()) {
      if (spare_.back().size() == piece.bytes) piece.copy = std::move(spare_.back());
      spare_.pop_back();
    }
    piece.copy.resize(piece.bytes);
    std::uint8_t* to = piece.copy.data();
    for (const ByteSpan block : std::exchange(piece.blocks, {})) {
      copy_block(block, to);
      to += block.size();
    }
  }
}

void ResendWindow::copy_all() {
  while (!borrowed_.empty()) copy(borrowed_.begin()->first);
}

void ResendWindow::acknowledge(std::uint64_t ticket) {
  for (; !pieces_.empty() && first_ticket_ <= ticket; pieces_.pop_front()) {
    Piece& piece = pieces_.front();
    if (piece.blocks.empty()) {
      spare_.push_back(std::move(piece.copy));
    } else if (refers_to(piece.message)) {
      borrowed_.erase(borrowed_.lower_bound(piece.message));
    }
    bytes_ -= piece.bytes;
    requested_.erase(first_ticket_++);
  }
}

bool ResendWindow::request(std::uint64_t ticket) {
  if (ticket - first_ticket_ >= pieces_.size()) return false;
  requested_.insert(ticket);
  return true;
}

void ResendWindow::request_all() {
  for (std::size_t i = 0; i < pieces_.size(); ++i) request(first_ticket_ + i);
}

bool ResendWindow::resend(ControlSocket& control) {
  while (control.flush()) {
    if (requested_.empty()) return true;
    const auto is_copied = [&](std::uint64_t t) {
      return pieces_[t - first_ticket_].blocks.empty();
    };
    const auto next = std::ranges::find_if(requested_, is_copied);
    if (next == requested_.end()) return false;
    const std::uint64_t ticket = requested_.extract(next).value();
    const ByteSpan blocks = pieces_[ticket - first_ticket_].copy;
    const auto size = static_cast<std::uint32_t>(blocks.size());
    control.send({.kind = Notice::Kind::resend, .number = size, .value = ticket}, blocks);
    statistics().resent += size;
  }
  return false;
}

}  // namespace gradwire::nccl::history
