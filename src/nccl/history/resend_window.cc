#include "nccl/history/resend_window.h"

#include "nccl/history/block_copy.h"
#include "nccl/history/statistics.h"

namespace gradwire::nccl::history {

// The block is in the cache, so the copy has time to prefetch the next one.
void AlignedBytes::append(ByteSpan block) {
  copy_block(block, &memory_[start() + size_], block.size());
  size_ += block.size();
}

// The buffer that was returned last is the most likely to be in the cache.
AlignedBytes ResendWindow::take_buffer(std::size_t bytes) {
  if (spare_.empty()) return AlignedBytes(bytes);
  AlignedBytes buffer = std::move(spare_.back());
  spare_.pop_back();
  if (buffer.capacity() < bytes || buffer.capacity() > 2 * bytes) return AlignedBytes(bytes);
  buffer.clear();
  return buffer;
}

std::uint64_t ResendWindow::add(AlignedBytes blocks) {
  bytes_ += pieces_.emplace_back(std::move(blocks)).capacity();
  return first_ticket_ + pieces_.size() - 1;
}

void ResendWindow::acknowledge(std::uint64_t ticket) {
  for (; !pieces_.empty() && first_ticket_ <= ticket; pieces_.pop_front()) {
    bytes_ -= pieces_.front().capacity();
    spare_.push_back(std::move(pieces_.front()));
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
    const std::uint64_t ticket = requested_.extract(requested_.begin()).value();
    const ByteSpan blocks = pieces_[ticket - first_ticket_].bytes();
    const auto size = static_cast<std::uint32_t>(blocks.size());
    control.send({.kind = Notice::Kind::resend, .number = size, .value = ticket}, blocks);
    statistics().resent += size;
  }
  return false;
}

}  // namespace gradwire::nccl::history
