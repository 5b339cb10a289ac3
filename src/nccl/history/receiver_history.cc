#include "nccl/history/receiver_history.h"

#include "base/fail.h"
#include "nccl/history/block_copy.h"
#include "nccl/history/resend_window.h"

namespace gradwire::nccl::history {
namespace {

constexpr std::size_t kBytesPerAcknowledgment = kMinWindowBytes / 4;
/// No sender has so many pieces in its window.
constexpr std::uint64_t kMaxOpenTickets = 2 * kMaxWindowBytes / kMinBlockBytes;
constexpr int kStepsPerExchange = 32;

}  // namespace

ReceiverHistory::~ReceiverHistory() {
  complete_messages_ = UINT64_MAX;
  if (monitor_) monitor_->forget(*this);
  if (blocks_) blocks_->disconnect(control_);
}

void ReceiverHistory::attach(transport::Socket control) {
  if (!monitor_ || !monitor_->watch(*this)) return;
  const std::scoped_lock lock(mutex_);
  is_attached_ = true;
  control_ = ControlSocket(std::move(control));
  control_.send({.kind = Notice::Kind::hello, .value = monitor_->registry().id()});
  control_.flush();
}

// The sender keeps a message open until its acknowledgment, to avoid a copy.
void ReceiverHistory::set_complete_messages(std::uint64_t count) {
  complete_messages_ = count;
  const std::scoped_lock lock(mutex_);
  if (unacknowledged_bytes_ >= kBlockBytes) send_acknowledgment();
}

// --- one piece -----------------------------------------------------------------------------------

std::optional<Bytes> ReceiverHistory::begin_piece(const Trailer& trailer) {
  const std::scoped_lock lock(mutex_);
  if (is_attached_ && !blocks_) {
    history_ = trailer.history;
    blocks_ = monitor_->registry().connect(history_, control_);
    exchange_notices();
  }
  if (!blocks_ || trailer.history != history_)
    fail(ErrorKind::corrupt, "it uses a history that this connection does not have");
  if (trailer.ticket > secured_ + kMaxOpenTickets)
    fail(ErrorKind::corrupt, "its ticket {} is too far ahead of {}", trailer.ticket, secured_);
  if (requested_.erase(trailer.ticket) == 0) return std::nullopt;
  std::optional<Bytes> blocks = take_resent(trailer.ticket);
  if (!blocks) {
    fail(ErrorKind::transport,
         "the connection was closed before blocks that the history has lost were sent again");
  }
  return blocks;
}

void ReceiverHistory::store(Slot slot, ByteSpan block) {
  Memory memory = find(slot.segment);
  if (!memory) {
    const std::scoped_lock lock(mutex_);
    exchange_notices();  // A released segment may make space for this one.
    memory = blocks_->open(slot.segment);
    blocks_->send_notices(control_);
    control_.flush();
  }
  if (!memory) return;
  copy_block(block, address_of(memory, slot));
  record_write(memory);
}

void ReceiverHistory::acknowledge(std::uint64_t ticket, std::size_t piece_bytes) {
  const std::scoped_lock lock(mutex_);
  take_resent(ticket);
  secure(ticket);
  unacknowledged_bytes_ += piece_bytes;
  if (unacknowledged_bytes_ >= kBytesPerAcknowledgment) send_acknowledgment();
}

void ReceiverHistory::request(std::uint64_t ticket, std::span<const std::uint32_t> segments) {
  const std::scoped_lock lock(mutex_);
  const bool is_here = resent_.contains(ticket);
  if (!is_here && (ticket <= secured_ || secured_later_.contains(ticket)))
    fail(ErrorKind::corrupt, "its ticket {} has been used before", ticket);
  for (const std::uint32_t segment : segments) blocks_->lose(segment);
  requested_.insert(ticket);
  if (!is_here) control_.send({.kind = Notice::Kind::request, .value = ticket});
  exchange_notices();
}

bool ReceiverHistory::is_answered(std::uint64_t ticket) {
  const std::scoped_lock lock(mutex_);
  if (!resent_.contains(ticket)) exchange_notices();
  return resent_.contains(ticket) || !requested_.contains(ticket) || !control_.is_open();
}

// --- the control socket --------------------------------------------------------------------------

bool ReceiverHistory::secure(std::uint64_t ticket) {
  if (ticket <= secured_ || !secured_later_.insert(ticket).second) return false;
  while (secured_later_.erase(secured_ + 1) > 0) ++secured_;
  return true;
}

void ReceiverHistory::send_acknowledgment() {
  if (std::exchange(acknowledged_, secured_) == secured_) return;
  unacknowledged_bytes_ = 0;
  control_.send({.kind = Notice::Kind::acknowledge, .value = secured_});
  control_.flush();
}

void ReceiverHistory::keep_resent(std::uint64_t ticket, Bytes blocks) {
  if (resent_bytes_ > 2 * kMaxWindowBytes || resent_.size() > kMaxOpenTickets) control_.close();
  if (!secure(ticket)) return;
  resent_bytes_ += blocks.size();
  resent_[ticket] = std::move(blocks);
}

std::optional<Bytes> ReceiverHistory::take_resent(std::uint64_t ticket) {
  auto node = resent_.extract(ticket);
  if (!node) return std::nullopt;
  resent_bytes_ -= node.mapped().size();
  return std::move(node.mapped());
}

bool ReceiverHistory::exchange_notices() {
  bool has_worked = false;
  for (int i = 0; i < kStepsPerExchange; ++i) {
    const std::optional<Notice> notice = control_.receive();
    if (!notice) break;
    has_worked = true;
    if (notice->kind == Notice::Kind::release) releases_.push_back(*notice);
    if (notice->kind == Notice::Kind::forecast) forecast_ = notice;
    if (notice->kind == Notice::Kind::resend) keep_resent(notice->value, control_.take_body());
  }
  if (!blocks_) return has_worked;
  if (forecast_) blocks_->on_forecast(*forecast_);
  forecast_.reset();
  for (int i = 0; i < kStepsPerExchange && !releases_.empty(); ++i) {
    if (releases_.front().value > complete_messages_) break;
    has_worked = true;
    blocks_->release(releases_.front().number);
    releases_.pop_front();
  }
  blocks_->send_notices(control_);
  control_.flush();
  return has_worked;
}

bool ReceiverHistory::serve() {
  const std::scoped_lock lock(mutex_);
  const bool has_worked = exchange_notices();
  send_acknowledgment();
  return has_worked;
}

bool ReceiverHistory::try_settle() {
  serve();
  return true;
}

}  // namespace gradwire::nccl::history
