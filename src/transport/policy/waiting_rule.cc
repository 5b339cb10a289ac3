#include "transport/policy/waiting_rule.h"

#include <algorithm>
#include <utility>

namespace gradwire::transport {
namespace {

/// A job may lose this share of the time that it would take without the history.
constexpr double kToleratedShare = 1.0 / 50;
/// This share of the time that the history has gained may be risked again.
constexpr double kRiskedShare = 1.0 / 4;
/// The credit is at most the link's time for this many bytes, or a few round trips.
constexpr double kMaxCreditBytes = 16e6;
/// Without the history, compression would leave about this share of the bytes.
constexpr double kCompressedShare = 2.0 / 3;
/// A receiver needs about this long to restore a small message and to reply, and NCCL to post a
/// send that was held back.
constexpr double kReactionSeconds = 2e-4;
/// A receiver's thread may be without its core for this long.
constexpr double kSchedulingSeconds = 1e-3;
/// The time of wasted bytes counts several times, since their repeats have cost round trips too.
constexpr double kWasteFactor = 3;
/// This share of all traffic may be wasted, and the second of what the history has nearly replaced.
constexpr double kWastedShare = 1.0 / 512;
constexpr double kWastedShareOfSavings = 1.0 / 16;
/// Where waits are free, bytes are valued as on a link of 800 Mbit/s or less.
constexpr double kSlowLinkSecondsPerByte = 1e-8;

}  // namespace

WaitingRule::WaitingRule(LinkEstimate& link) : link_(&link), credit_s_(2 * reply_time_s()) {}

void WaitingRule::allow_free_waits(double seconds) {
  free_wait_s_ = seconds;
  credit_s_ = std::max(credit_s_, 2 * seconds);
}

void WaitingRule::inherit_credit(double credit_s) { credit_s_ = std::max(credit_s_, credit_s); }

double WaitingRule::link_time_s(double bytes) const {
  return bytes *
         std::max(link_->seconds_per_byte(), free_wait_s_ > 0 ? kSlowLinkSecondsPerByte : 0);
}

double WaitingRule::gain_s(std::size_t bytes) const {
  return std::max(link_time_s(kCompressedShare * static_cast<double>(bytes)), free_wait_s_);
}

double WaitingRule::reply_time_s() const { return link_->round_trip_s() + kReactionSeconds; }

double WaitingRule::excess_hold_s() const {
  const double unbuffered_bytes =
      std::max(burst_.bytes - static_cast<double>(link_->send_buffer_bytes()), 0.0);
  return burst_.held_s - link_time_s(kCompressedShare * unbuffered_bytes);
}

double WaitingRule::wait_start_s() const { return std::max(drained_s_, waits_.end_s); }

double WaitingRule::receiving_time_s() const {
  return std::max(postponed_start_s_ - wait_start_s(), 0.0);
}

double WaitingRule::deadline_s(double patience_s) const {
  const double loaded_round_trip_s = std::max(link_->latest().round_trip_s, link_->round_trip_s());
  const double usual_s = reply_time_s() + loaded_round_trip_s + kSchedulingSeconds;
  return std::max(drained_s_, waits_.end_s - link_->round_trip_s()) + usual_s + patience_s;
}

bool WaitingRule::needs_credit(const Situation& now) const {
  return !now.is_receiving || overdue_s_ > wait_start_s();
}

// --- decisions -----------------------------------------------------------------------------------

Obstacle WaitingRule::obstacle(const Situation& now) const {
  const double shortfall_s = reply_time_s() - gain_s(now.open_bytes);
  // A large gain makes up for replies that were a little slow, but not for a silent receiver.
  const double prospect_s = cause_ == Obstacle::long_round_trip ? -kRiskedShare * shortfall_s : 0;
  if (credit_s_ + std::max(prospect_s, 0.0) < needed_credit_s_) return cause_;
  if (spare_bytes_ < 0) return Obstacle::frequent_repeats;
  if (free_wait_s_ > 0) return Obstacle::none;
  // The reply comes only after the bytes that the kernel still holds.
  const auto backlog_bytes = static_cast<double>(link_->latest().backlog_bytes);
  const double hold_s = excess_hold_s() + link_time_s(backlog_bytes);
  if (!now.is_receiving && hold_s > credit_s_) return Obstacle::long_round_trip;
  // With a socket so far from full, the job sets the pace, and nothing else would hold it up.
  const bool has_space = 2 * backlog_bytes < static_cast<double>(link_->send_buffer_bytes());
  const double affordable_s = credit_s_ + gain_s(now.open_bytes);
  if (!now.is_receiving && has_space && link_time_s(backlog_bytes) > affordable_s)
    return Obstacle::long_round_trip;
  // More sends of this operation may follow, or none may be waiting. Only a trial shows that.
  const bool is_hold_unknown = !now.is_receiving && backlog_bytes > 0 && !link_->is_measured();
  const bool may_try = trial_cost_s_ <= 0 && shortfall_s <= credit_s_ && !is_hold_unknown;
  return shortfall_s <= 0 || may_try ? Obstacle::none : Obstacle::long_round_trip;
}

bool WaitingRule::would_pay(const Situation& now) const {
  return gain_s(now.open_bytes) >= reply_time_s();
}

bool WaitingRule::has_run_out(const Situation& now) const {
  double patience_s = gain_s(now.awaited_bytes);
  if (needs_credit(now))
    patience_s = std::min(patience_s, receiving_time_s() + std::max(credit_s_, free_wait_s_));
  return now.time_s > deadline_s(patience_s);
}

// --- events --------------------------------------------------------------------------------------

void WaitingRule::on_sample(const LinkSample& sample) {
  const double acknowledged = acknowledged_bytes(sample);
  if (std::exchange(acknowledged_bytes_, acknowledged) == acknowledged) return;
  // The last byte is acknowledged a round trip after it has left.
  const double left_s = link_time_s(static_cast<double>(sample.unacknowledged_bytes));
  const double drained_s = std::max(sample.time_s + left_s - link_->round_trip_s(), last_write_s_);
  drained_s_ = left_s > 0 ? drained_s : std::min(drained_s_, drained_s);
}

void WaitingRule::on_send(const Situation& now, std::size_t bytes) {
  const RecentWaits waits = std::exchange(waits_, {.end_s = waits_.end_s});
  // NCCL posts a send that was held back at once. After a longer pause, this one was not ready.
  const double longest_pause_s =
      std::clamp(waits.lost_s, kReactionSeconds, kReactionSeconds + kSchedulingSeconds);
  if (now.time_s - waits.end_s < longest_pause_s) {
    burst_.held_s += waits.held_s;
    if (waits.lost_s > 0) {
      trial_cost_s_ += waits.lost_s;
      pay(waits.lost_s, Obstacle::long_round_trip);
    }
  } else if (now.open_bytes == 0 && now.time_s > link_busy_until_s_) {
    if (excess_hold_s() > 0) pay(excess_hold_s(), Obstacle::long_round_trip);
    burst_ = {};
  }
  burst_.bytes += static_cast<double>(bytes);
  spare_bytes_ =
      std::min(spare_bytes_ + kWastedShare * static_cast<double>(bytes), kMaxCreditBytes);
  const double sending_s = link_time_s(static_cast<double>(bytes));
  const double idle_s = link_busy_until_s_ > 0 ? std::max(now.time_s - link_busy_until_s_, 0.0) : 0;
  link_busy_until_s_ = std::max(link_busy_until_s_, now.time_s) + sending_s;
  earn(kToleratedShare * (idle_s + sending_s));
  // A pause says nothing about the operations that follow it, so it brings no trial closer.
  const double active_s = sending_s + std::min(idle_s, link_->round_trip_s());
  trial_cost_s_ = std::max(trial_cost_s_ - kToleratedShare * active_s, 0.0);
}

void WaitingRule::on_dependent_piece(const Situation& now, std::size_t bytes,
                                     std::size_t payload_bytes) {
  const double saved_bytes =
      kCompressedShare * static_cast<double>(bytes) - static_cast<double>(payload_bytes);
  if (8 * payload_bytes < bytes) spare_bytes_ += kWastedShareOfSavings * saved_bytes;
  // Another thread may look at the time before this piece has been written.
  drained_s_ = std::max(drained_s_, now.time_s);
  // The saved bytes would have followed those that the kernel still holds.
  if (now.awaited_bytes == 0 || free_until_s_ < drained_s_) free_until_s_ = drained_s_;
  free_until_s_ += link_time_s(std::max(saved_bytes, 0.0));
}

void WaitingRule::on_write(double time_s, std::size_t bytes) {
  last_write_s_ = time_s;
  drained_s_ = std::max(drained_s_, time_s) + link_time_s(static_cast<double>(bytes));
}

// A late node's messages can arrive just before its reply, and then this node has no open receive
// for a moment. So the time spent receiving prolongs an overdue wait. Later receives do not,
// because they may belong to another rank, which is not waiting for this peer.
void WaitingRule::on_waiting(const Situation& now) {
  const double since_s = std::max(std::exchange(last_check_s_, now.time_s), wait_start_s());
  if (needs_credit(now)) {
    if (now.time_s > deadline_s(std::max(credit_s_, free_wait_s_))) overdue_s_ = now.time_s;
  } else if (now.time_s > since_s) {
    postponed_start_s_ = std::max(postponed_start_s_, wait_start_s()) + (now.time_s - since_s);
  }
}

void WaitingRule::on_reply(const Situation& now) {
  const double waited_s = now.time_s - std::max(last_write_s_, waits_.end_s);
  const double free_until_s = std::max({free_until_s_, drained_s_, waits_.end_s}) + free_wait_s_;
  const double lost_s = std::max(now.time_s - free_until_s, 0.0);
  if (needs_credit(now) && free_wait_s_ == 0)
    waits_.held_s += waited_s - std::max(lost_s, receiving_time_s());
  waits_.end_s = now.time_s;
  waits_.lost_s += lost_s;
  link_->age(waited_s);
  needed_credit_s_ = 0;
  // Time that the open sends no longer need is gained, unless the sender has been held up for it.
  const double spare_s = free_until_s_ - std::max(now.time_s, drained_s_) -
                         gain_s(now.awaited_bytes) + 2 * free_wait_s_;
  if (spare_s <= 0) return;
  free_until_s_ = std::max(free_until_s_ - spare_s, now.time_s);
  if (excess_hold_s() > 0) return;
  earn(kRiskedShare * spare_s);
  trial_cost_s_ = std::max(trial_cost_s_ - kRiskedShare * spare_s, 0.0);
}

void WaitingRule::on_silence(const Situation& now) {
  const double waited_s = now.time_s - wait_start_s();
  const double full_patience_s = gain_s(now.awaited_bytes);
  if (!needs_credit(now)) {
    // The peer may have delayed the job anyway, or the receive may belong to a later operation. So
    // this costs no credit, but a trial that has saved nothing is not repeated at once.
    if (!would_pay(now)) trial_cost_s_ += link_->round_trip_s();
    return;
  }
  // If the credit has cut the wait short, the same attempt would only fail again.
  const bool was_cut_short = 2 * credit_s_ < full_patience_s && free_wait_s_ == 0;
  needed_credit_s_ = was_cut_short ? std::min(2 * waited_s, full_patience_s) : 0;
  pay(waited_s, Obstacle::peer_is_behind);
}

void WaitingRule::on_waste(std::size_t payload_bytes) {
  spare_bytes_ -= static_cast<double>(payload_bytes);
  pay(kWasteFactor * link_time_s(static_cast<double>(payload_bytes)), Obstacle::frequent_repeats);
}

// --- the credit ----------------------------------------------------------------------------------

void WaitingRule::earn(double seconds) {
  const double limit_s =
      std::max({link_time_s(kMaxCreditBytes), 4 * reply_time_s(), 2 * free_wait_s_});
  credit_s_ = std::min(credit_s_ + seconds, limit_s);
  needed_credit_s_ = std::min(needed_credit_s_, limit_s);
}

void WaitingRule::pay(double seconds, Obstacle cause) {
  credit_s_ -= seconds;
  cause_ = cause;
}

}  // namespace gradwire::transport
