// Takes the time that a transaction costs, without a late rank or the caller's work between polls.
#pragma once

#include <algorithm>
#include <chrono>
#include <cmath>

namespace gradwire::mpi {

/// What a rank has measured. A vote takes the maximum of each, and both then bound the time.
struct Pace {
  double byte_s() const noexcept {
    return std::max(1 / bytes_per_s, std::isinf(byte_s_after_vote) ? 0 : byte_s_after_vote);
  }

  /// The fastest rank has waited for no late peer. But its own messages may still have been under
  /// way when it returned.
  double bytes_per_s = 0;
  /// So the time from the opening vote on counts too. It is infinite if the rank has made pauses,
  /// for which its peers have waited.
  double byte_s_after_vote = 0;
};

class Stopwatch {
 public:
  explicit Stopwatch(std::uint64_t bytes) noexcept : bytes_(static_cast<double>(bytes)) {}

  /// These surround each poll. The caller may be waiting, and so polling without a pause.
  void enter(bool is_awaited) noexcept {
    if (is_awaited_) return;
    const Seconds pause = Clock::now() - left_;
    pauses_ += pause;
    longest_ = std::max(longest_, pause);
    is_awaited_ = is_awaited;
  }
  void leave() noexcept {
    if (!is_awaited_) left_ = Clock::now();
  }
  void note_vote() noexcept { vote_ = Clock::now(); }

  Pace pace() const noexcept {
    const Clock::time_point now = Clock::now();
    // A caller that polls to the end has only been filling the time, except in one pause.
    const Seconds own = now - start_ - (is_awaited_ ? pauses_ : longest_);
    return {
        .bytes_per_s = bytes_ / std::max(own.count(), 1e-9),
        .byte_s_after_vote = 20 * pauses_ > own ? HUGE_VAL : Seconds(now - vote_).count() / bytes_,
    };
  }

 private:
  using Clock = std::chrono::steady_clock;
  using Seconds = std::chrono::duration<double>;

  double bytes_;
  Clock::time_point start_ = Clock::now(), left_ = start_, vote_ = start_;
  Seconds pauses_{}, longest_{};
  bool is_awaited_ = false;
};

}  // namespace gradwire::mpi
