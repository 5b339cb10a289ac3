// How long a socket has held bytes, as Linux counts it (tcp_chrono_set in net/ipv4/tcp_output.c).
#pragma once

#include <algorithm>

#include "seed.h"

namespace gradwire::simulator {

class BusyTimer {
 public:
  enum class State : std::uint8_t { idle, busy, behind_closed_window };
  struct Totals {
    Time busy{};  ///< This includes the time behind a closed window.
    Time behind_closed_window{};
  };

  void enter(State state, Time now) {
    totals_ = totals(now);
    since_ = std::max(since_, now);
    state_ = state;
  }

  /// A whole tick counts for the state in which it ends.
  Totals totals(Time now) const {
    const Time elapsed = (std::max(since_, now) / kTick - since_ / kTick) * kTick;
    Totals sum = totals_;
    if (state_ != State::idle) sum.busy += elapsed;
    if (state_ == State::behind_closed_window) sum.behind_closed_window += elapsed;
    return sum;
  }

 private:
  static constexpr Time kTick = std::chrono::milliseconds(4);

  State state_ = State::idle;
  Time since_{};
  Totals totals_;
};

}  // namespace gradwire::simulator
