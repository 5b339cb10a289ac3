#include "mpi/collectives/link_probe.h"

#include <algorithm>

namespace gradwire::mpi {
namespace {

constexpr std::size_t kShortRounds = 4;
constexpr std::size_t kFirstProbeBytes = std::size_t{8} << 10U;
constexpr std::size_t kDoublings = 8;
/// Busy cores can only slow a round down, so the largest is repeated, and the fastest counts.
constexpr std::size_t kProbeRounds = kShortRounds + kDoublings + 8;
/// The round that is under way by then, and the last one, may take seven times as long again.
constexpr std::chrono::milliseconds kProbeTime(25);

constexpr std::size_t probe_bytes(std::size_t round) {
  return round < kShortRounds ? 1 : kFirstProbeBytes << std::min(round - kShortRounds, kDoublings);
}

}  // namespace

LinkProbe::LinkProbe(Context& context, Link& result)
    : context_(&context), result_(&result), tag_(context.take_tags()) {
  const exchange::Topology& topology = context.communicator->topology();
  const unsigned rank = context.communicator->rank();
  const bool is_one_node = topology.count() == 1;
  if (!is_one_node && topology.local_rank(rank) != 0) return;
  const unsigned size = is_one_node ? topology.world() : topology.count();
  const auto neighbor = [&](unsigned distance) {
    return is_one_node ? (rank + distance) % size
                       : topology.members((topology.node_of(rank) + distance) % size).front();
  };
  next_ = neighbor(1);
  previous_ = neighbor(size - 1);
  sends_ = receives_ = true;
  outgoing_.resize(probe_bytes(kProbeRounds));
  incoming_.resize(outgoing_.size());
  arrivals_.reserve(kProbeRounds);
}

void LinkProbe::begin_round() {
  const std::size_t round = arrivals_.size();
  const std::size_t bytes = probe_bytes(round);
  batch_ = context_->posted.open();
  if (receives_) context_->posted.receive(batch_, previous_, tag_, {incoming_.data(), bytes});
  if (!sends_) return;
  // The first round also waits for the connection.
  const bool is_late = round > 1 && Clock::now() - arrivals_.front() > kProbeTime;
  sends_ = receives_ && !is_late && round + 1 < kProbeRounds;
  outgoing_.front() = sends_ ? 0 : 1;
  context_->posted.send(batch_, next_, tag_, {outgoing_.data(), bytes});
}

/// A rank that is late finds a message waiting, so only two rounds together tell their time.
void LinkProbe::conclude() {
  const auto seconds = [&](std::size_t round) {
    return std::chrono::duration<double>(arrivals_[round] - arrivals_[round - 2]).count();
  };
  const std::size_t last = arrivals_.size() - 1;
  double trip_s = seconds(2) / 2;
  for (std::size_t round = 3; round <= last; ++round) trip_s = std::min(trip_s, seconds(round) / 2);
  // A shaper lets a burst through at any rate, so only the largest messages count.
  double byte_s = 1;
  for (std::size_t round = std::min(last, kShortRounds + kDoublings + 1); round <= last; ++round) {
    const double sending_s = std::max(seconds(round) - 2 * trip_s, seconds(round) / 4);
    const auto bytes = static_cast<double>(probe_bytes(round) + probe_bytes(round - 1));
    byte_s = std::min(byte_s, sending_s / bytes);
  }
  *result_ = {.byte_s = byte_s, .trip_s = trip_s};
}

bool LinkProbe::progress() {
  if (!context_->is_confirmed || is_done()) return false;
  if (batch_ != nullptr) {
    if (!context_->posted.close(batch_)) return false;
    if (receives_) {
      arrivals_.push_back(Clock::now());
      receives_ = incoming_.front() == 0;
      if (!receives_) conclude();
    }
  }
  if (sends_ || receives_) begin_round();
  return true;
}

}  // namespace gradwire::mpi
