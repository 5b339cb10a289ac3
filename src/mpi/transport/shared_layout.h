// The segments through which a rank talks to the others on its node. Only their owner writes to
// them, except that the others put their results into its Staging.
//
// A counter is stored with release order after the data that it announces, and loaded with acquire
// order before that data. Each has cache lines of its own.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>

#include "mpi/transport/shared_segment.h"

namespace gradwire::mpi {

/// Some CPUs have lines of this size, and others fetch their lines in pairs.
inline constexpr std::size_t kCacheLine = 128;
/// A ballot has this many bytes for a small call's values, and some more for the vote.
inline constexpr std::size_t kBallotValueBytes = std::size_t{32} << 10U;
inline constexpr std::size_t kBallotBytes = kBallotValueBytes + kCacheLine;

static_assert(std::atomic<std::uint64_t>::is_always_lock_free, "processes cannot share a lock");

/// Values pass through it. It has an area for each of SharedLayout's queues.
struct Staging {
  using Area = std::array<std::uint8_t, std::size_t{1} << 20U>;

  /// Large buffers begin just behind a page's start. AMD's CPUs copy several times more slowly to
  /// a place that lies a few bytes further into its page than the source.
  std::array<std::uint8_t, 7 * kCacheLine> skew;
  std::array<Area, 2> areas;
};

struct SharedLayout {
  struct alignas(kCacheLine) Mailbox {
    std::atomic<std::uint64_t> vote;  ///< It counts the votes from 1.
    std::uint64_t size;
    std::array<std::uint8_t, kBallotBytes> ballot;
  };

  /// See collectives/shared_sum.h.
  struct Queue {
    /// The next two describe the sum that begins after so many rounds, plus 1.
    alignas(kCacheLine) std::atomic<std::uint64_t> announced;
    std::uint64_t signature;
    std::uint64_t offset;  ///< of its values in the rank's shared buffer, if they lie there
    alignas(kCacheLine) std::atomic<std::uint64_t> staged;  ///< It and `summed` count rounds.
    SharedSegment::Address staging;  ///< The rounds that have been staged lie there.
    alignas(kCacheLine) std::atomic<std::uint64_t> summed;
  };

  /// A rank may cast the next vote while others still read the last one.
  std::array<Mailbox, 2> mailboxes;
  /// The first serves sums, and the second hands out results that have come from other nodes.
  std::array<Queue, 2> queues;
  alignas(kCacheLine) std::atomic<bool> has_buffer;
  SharedSegment::Address buffer;
};

}  // namespace gradwire::mpi
