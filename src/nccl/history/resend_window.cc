#include "nccl/history/resend_window.h"

#include "nccl/history/statistics.h"

namespace gradwire::nccl::history {

// The buffer that was returned last is the most likely to be in the cache.
Buffer ResendWindow::take_buffer(std::size_t bytes) {
  Buffer buffer;
  if (!spare_.empty()) {
    if (spare_.back().capacity() <= 2 * bytes) buffer = std::move(spare_.back());
    spare_.pop_back();
  }
  buffer.clear();
  buffer.reserve(bytes);
  return buffer;
}

std::uint64_t ResendWindow::add(Buffer blocks) {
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
    const ByteSpan blocks = pieces_[ticket - first_ticket_];
    const auto size = static_cast<std::uint32_t>(blocks.size());
    control.send({.kind = Notice::Kind::resend, .number = size, .value = ticket}, blocks);
    statistics().resent += size;
  }
  return false;
}

}  // namespace gradwire::nccl::history
