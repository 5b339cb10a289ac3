// What the ranks tell each other after a pass's last bucket. They combine each number by its
// maximum.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace gradwire::training {

using Vote = std::vector<std::int64_t>;

/// The positions in a vote. The norms of the means follow. Doubles are given by their bits, which
/// have the same order. A number cancels with its negation if all ranks have the same.
// NOLINTNEXTLINE(*-use-enum-class): they are indices
enum VoteField : std::uint8_t {
  kSpikeVote,  ///< It is 1 for a spike in the means alone, or kIncomingSpike.
  kScaleVote,  ///< See ScaleChanges for this and the next.
  kConfirmingVote,
  kChecksumVote,
  kNegatedChecksumVote,
  kTraceVote,
  kNegatedTraceVote,
  kVoteFields,
};

/// A rank's own gradient was far larger than usual.
inline constexpr std::int64_t kIncomingSpike = 2;
/// It loses against every other rank's number.
inline constexpr std::int64_t kAbstention = INT64_MIN / 2;

/// Returns the factor by which the loop has changed its loss scale unannounced, or 0.
double scale_change_of(const Vote& joined);
/// Returns why the pass must fail, or else nothing.
std::string refusal_of(const Vote& joined);

}  // namespace gradwire::training
