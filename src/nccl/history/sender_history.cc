#include "nccl/history/sender_history.h"

#include <algorithm>

namespace gradwire::nccl::history {
namespace {

/// A parked history can be used only once the receiver has said who it is.
constexpr std::chrono::milliseconds kMaxWaitForHello{100};
/// So many pieces are looked up in the parked histories. During the first few nothing is stored,
/// because that would end the search.
constexpr unsigned kMaxSearches = 4096, kSearchesBeforeStoring = 8;
/// With a full window the sender waits, as it would for a full socket. After this time it goes on
/// without the history, so that a silent control socket cannot stop the job.
constexpr std::chrono::seconds kMaxWaitForWindow{10};
constexpr double kWindowBytesPerSecond = 4e9;
/// A closing sender resends what is not acknowledged after the first of these times, and gives up
/// on a receiver that is silent for the second.
constexpr std::chrono::milliseconds kWaitBeforeOffer{300}, kMaxWaitToSettle{2000};
/// A send stays open this long for its acknowledgment, on a path with at most that round trip.
constexpr std::chrono::milliseconds kMaxWaitBeforeCopy{5};
constexpr double kNearRoundTripSeconds = 500e-6;
constexpr int kNoticesPerCall = 64;

}  // namespace

SenderHistory::SenderHistory(std::shared_ptr<Monitor> monitor)
    : monitor_(std::move(monitor)), blocks_(std::make_shared<SentBlocks>(monitor_->pool())) {}

SenderHistory::~SenderHistory() {
  monitor_->forget(*this);
  if (peer_) monitor_->registry().park(*peer_, std::move(blocks_));
}

void SenderHistory::attach(transport::Socket control) {
  const bool is_watched = monitor_->watch(*this);
  const Lock lock(mutex_);
  is_attached_ = true;
  if (is_watched) control_ = ControlSocket(std::move(control));
  is_near_ = control_.is_open() && control_.round_trip_s() < kNearRoundTripSeconds;
}

bool SenderHistory::is_ready() {
  const Lock lock(mutex_);
  if (!peer_) {
    if (!hello_deadline_)
      hello_deadline_ = Clock::now() + kMaxWaitForHello * int{monitor_->registry().has_parked()};
    if (Clock::now() >= *hello_deadline_) return true;
    exchange_notices();
    return peer_ || (is_attached_ && !control_.is_open());
  }
  if (window_.bytes() < window_limit_) return true;
  exchange_notices();
  if (window_.has_requests()) window_.copy_all();  // A message may be larger than the window.
  return window_.bytes() < window_limit_ || Clock::now() - last_progress_ > kMaxWaitForWindow;
}

// --- one piece -----------------------------------------------------------------------------------

void SenderHistory::begin(Piece& piece, ByteSpan block, std::uint64_t hash) {
  const Lock lock(mutex_);
  if (std::exchange(expects_notices_, false) || !peer_) exchange_notices();
  if (searches_ < kMaxSearches) search_parked(fingerprint_of(block, hash));
  piece.blocks = blocks_;
  piece.cursor = blocks_->begin_piece(piece.outgoing.message);
  piece.cursor.offset = piece.outgoing.offset;
  if (is_attached_ && !control_.is_open()) piece.refusal = Reason::no_control_socket;
  // Several threads may have found the window open at the same time.
  if (window_.bytes() >= window_limit_ + kMinWindowBytes / 2)
    piece.refusal = Reason::peer_is_behind;
}

void SenderHistory::search_parked(const Fingerprint& print) {
  if (!peer_) return;
  Registry& registry = monitor_->registry();
  const std::shared_ptr<SentBlocks> parked = registry.adopt(*peer_, print, *blocks_);
  if (parked) blocks_ = parked;
  searches_ = parked || !registry.has_parked(peer_) ? kMaxSearches : searches_ + 1;
  if (searches_ >= kSearchesBeforeStoring) blocks_->start_storing();
}

Choice SenderHistory::choose(Piece& piece, ByteSpan block, std::uint64_t hash) {
  if (block.size() < kMinBlockBytes) return {};
  if (!piece.blocks) begin(piece, block, hash);
  const ByteSpan data = piece.outgoing.data;
  piece.cursor.remaining_bytes = data.size() - (block.data() - data.data()) - block.size();
  auto* const strong = piece.outgoing.tries_strong.delta ? &piece.strong_deltas : nullptr;
  const Choice choice = piece.refusal ? Choice{.reason = *piece.refusal}
                                      : piece.blocks->choose(block, hash, piece.cursor, strong);
  if (piece.cursor.skips_rest) piece.refusal = Reason::not_repeated;
  piece.has_repeats |= choice.reason != Reason::not_repeated;
  if (choice.form == Choice::Form::whole) {
    piece.missed[static_cast<std::size_t>(choice.reason)] +=
        static_cast<std::uint32_t>(block.size());
    return choice;
  }
  piece.replaced.push_back(block);
  return choice;
}

Trailer SenderHistory::finish(Piece& piece) {
  for (std::size_t i = 0; i < piece.missed.size(); ++i)
    if (piece.missed[i] > 0) statistics().missed[i] += piece.missed[i];
  if (!piece.has_repeats) return {};
  const Lock lock(mutex_);
  expects_notices_ = true;
  if (piece.replaced.empty()) return {.history = piece.blocks->id()};
  if (window_.bytes() == 0) last_progress_ = Clock::now();
  has_used_window_ = true;
  const transport::OutgoingPiece& outgoing = piece.outgoing;
  const std::uint64_t ticket = window_.add(outgoing.message, std::move(piece.replaced));
  // The receiver does not acknowledge a small message at once.
  const bool is_small = outgoing.offset + outgoing.data.size() < kBlockBytes;
  if (is_small || !is_near_) window_.copy(outgoing.message);
  return {.history = piece.blocks->id(), .ticket = ticket};
}

bool SenderHistory::try_release(std::uint64_t message, Clock::duration waited) {
  const Lock lock(mutex_);
  if (!window_.refers_to(message)) return true;
  exchange_notices();
  if (waited > kMaxWaitBeforeCopy || window_.has_requests()) window_.copy(message);
  return !window_.refers_to(message);
}

// --- the control socket --------------------------------------------------------------------------

bool SenderHistory::exchange_notices() {
  int count = 0;
  for (; count < kNoticesPerCall; ++count) {
    const std::optional<Notice> notice = control_.receive();
    if (!notice) break;
    if (notice->kind == Notice::Kind::hello) {
      peer_ = notice->value;
    } else if (notice->kind == Notice::Kind::acknowledge) {
      window_.acknowledge(notice->value);
      last_progress_ = Clock::now();
    } else if (notice->kind == Notice::Kind::request) {
      // The receiver must not wait for a ticket that was damaged on its way.
      if (!window_.request(notice->value)) control_.close();
      last_request_ = Clock::now();
    } else {
      blocks_->on_notice(*notice);
    }
  }
  if (!control_.is_open()) window_.acknowledge(UINT64_MAX);
  blocks_->send_notices(control_);
  return !window_.resend(control_) || count == kNoticesPerCall;
}

// A receiver that has lost blocks asks for them message by message.
bool SenderHistory::serve() {
  const Lock lock(mutex_);
  return exchange_notices() || Clock::now() - last_request_ < std::chrono::milliseconds(100);
}

void SenderHistory::check(const Pressure& pressure) {
  Lock lock(mutex_);
  if (!std::exchange(has_used_window_, false) || pressure.excess_share > 0) {
    window_.free_spare_buffers();
  } else if (control_.is_open()) {
    const auto in_flight =
        static_cast<std::size_t>(control_.round_trip_s() * kWindowBytesPerSecond);
    is_near_ = control_.round_trip_s() < kNearRoundTripSeconds;
    window_limit_ = std::clamp(in_flight, kMinWindowBytes, kMaxWindowBytes);
  }
  const std::shared_ptr<SentBlocks> blocks = blocks_;
  lock.unlock();
  blocks->check(pressure);
}

bool SenderHistory::try_settle() {
  const Lock lock(mutex_);
  exchange_notices();
  const Clock::time_point now = Clock::now();
  if (!settling_since_) settling_since_ = now;
  if (now - last_progress_ > kWaitBeforeOffer && !std::exchange(has_offered_all_, true))
    window_.request_all();
  return window_.bytes() == 0 ||
         now - std::max(*settling_since_, last_progress_) > kMaxWaitToSettle;
}

}  // namespace gradwire::nccl::history
