// Takes the time that a transaction costs its caller, without the caller's own work between polls.
#pragma once

#include <algorithm>
#include <chrono>

namespace gradwire::mpi {

class Stopwatch {
 public:
  /// These surround each poll. The caller may be waiting, and so polling without a pause.
  void enter(bool is_awaited) noexcept {
    if (is_awaited_) return;
    const Clock::duration pause = Clock::now() - left_;
    pauses_ += pause;
    longest_ = std::max(longest_, pause);
    is_awaited_ = is_awaited;
  }
  void leave() noexcept {
    if (!is_awaited_) left_ = Clock::now();
  }

  /// A caller that polls to the end has only been filling the time, except in one pause.
  double seconds() const noexcept {
    const Clock::duration left_out = is_awaited_ ? pauses_ : longest_;
    return std::chrono::duration<double>(Clock::now() - start_ - left_out).count();
  }

 private:
  using Clock = std::chrono::steady_clock;

  Clock::time_point start_ = Clock::now(), left_ = start_;
  Clock::duration pauses_{}, longest_{};
  bool is_awaited_ = false;
};

}  // namespace gradwire::mpi
