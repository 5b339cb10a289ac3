// Decides when a peer's host has been unreachable for longer than a time-out.
//
// The time since its last acknowledgment does not show that: TCP doubles the pause between its
// attempts, so the link may be back long before the next one. Only an attempt that is made after
// the time-out, and fails too, does.
#pragma once

#include <chrono>
#include <optional>

namespace gradwire::transport {

class Outage {
 public:
  using Time = std::chrono::steady_clock::time_point;

  /// `unanswered` counts TCP's attempts since `last_answer`.
  bool exceeds(std::chrono::seconds timeout, Time now, Time last_answer, unsigned unanswered) {
    if (unanswered == 0 || (began_ && last_answer > *began_)) *this = {};
    if (unanswered == 0) return false;
    if (!began_) began_ = now;
    if (!attempts_in_time_ && now - *began_ >= timeout + kMargin) attempts_in_time_ = unanswered;
    if (!late_attempt_ && unanswered > attempts_in_time_.value_or(unanswered)) late_attempt_ = now;
    return late_attempt_ && now - *late_attempt_ >= kMargin;
  }

  /// ARP needs this long to notice that a link is back, and an answer may take as long.
  static constexpr std::chrono::seconds kMargin{1};

 private:
  std::optional<Time> began_, late_attempt_;
  std::optional<unsigned> attempts_in_time_;
};

}  // namespace gradwire::transport
