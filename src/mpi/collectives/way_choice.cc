#include "mpi/collectives/way_choice.h"

#include <algorithm>
#include <bit>

namespace gradwire::mpi {
namespace {

/// The headers and the vote of a coded call take about what coding could save on fewer bytes.
constexpr std::uint64_t kLeastCodedBytes = 2048;
/// Below 5 Gbit/s the link hides what fragments cost.
constexpr double kSlowestWholeByteS = 1.6e-9;
/// The pauses between trials double, until the trials of a way take this share of the time.
constexpr double kTrialShare = 0.01;
constexpr double kLeastPause = 6;
/// If the best way's time changes by this factor, so has the link or the load.
constexpr double kChange = 1.5;
/// A way that is so close gets two calls in a row. The first finds the caches and the link's queue
/// as the best way has left them.
constexpr double kClose = 1.25;

}  // namespace

WayChoice::Kind::Kind(std::uint64_t name_of_call, std::uint64_t bytes, bool may_be_whole,
                      bool may_code)
    : name(name_of_call),
      size(static_cast<int>(std::bit_width(bytes))),
      ways{true, may_be_whole, may_code} {}

bool WayChoice::is_open(const Communicator& communicator, std::uint64_t bytes) {
  return bytes > kLeastCodedBytes && communicator.world() > 1 && !communicator.is_all_shared();
}

bool WayChoice::is_due(Way way) const noexcept {
  const auto index = static_cast<std::size_t>(way);
  if (way == best_ || !ways_[index]) return false;
  const double fragments_s = best_ == Way::fragments ? byte_s_ : trials_[0].byte_s;
  if (way == Way::whole && (byte_s_ == 0 || fragments_s > kSlowestWholeByteS)) return false;
  const Trial& trial = trials_[index];
  if (trial.is_warming) return true;
  const bool is_outdated = byte_s_ > std::min(trial.byte_s, kChange * trial.best_byte_s) ||
                           kChange * byte_s_ < trial.best_byte_s;
  return static_cast<double>(calls_ - trial.call) >=
         (is_outdated ? std::min(trial.pause, kLeastPause) : trial.pause);
}

Way WayChoice::next() const noexcept {
  for (const Way way : {Way::fragments, Way::whole, Way::coded})
    if (is_due(way)) return way;
  return best_;
}

bool WayChoice::count_call(Way way) noexcept {
  Trial& trial = trials_[static_cast<std::size_t>(way)];
  trial.call = calls_++;
  trial.is_warming = way != best_ && !trial.is_warming && trial.byte_s < kClose * trial.best_byte_s;
  if (way != best_ && !trial.is_warming) trial.pause = std::max(2 * trial.pause, kLeastPause);
  return !trial.is_warming;
}

void WayChoice::learn(Way way, double seconds_per_byte) noexcept {
  Trial& trial = trials_[static_cast<std::size_t>(way)];
  if (way != best_ && seconds_per_byte < byte_s_) {
    Trial& former = trials_[static_cast<std::size_t>(best_)];
    former.pause = kLeastPause;
    former.byte_s = byte_s_;
    former.best_byte_s = seconds_per_byte;
    best_ = way;
    timed_ = 0;
  }
  if (way == best_) {
    recent_[timed_++ % recent_.size()] = seconds_per_byte;
    auto sorted = recent_;
    const std::span known = std::span(sorted).first(std::min(timed_, sorted.size()));
    std::ranges::sort(known);
    byte_s_ = known[(known.size() - 1) / 2];
  } else if (timed_ > 0) {
    const double affordable = (seconds_per_byte / byte_s_ - 1) / kTrialShare;
    trial.pause = std::max(std::min(trial.pause, affordable), kLeastPause);
    trial.byte_s = seconds_per_byte;
    trial.best_byte_s = byte_s_;
  }
}

}  // namespace gradwire::mpi
