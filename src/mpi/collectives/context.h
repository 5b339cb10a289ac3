// What the collectives of a communicator share.
#pragma once

#include "exchange/protocol/buffer_pool.h"
#include "mpi/collectives/exchanges.h"
#include "mpi/transport/ballot_box.h"
#include "mpi/transport/posted_messages.h"

namespace gradwire::mpi {

/// All communicators of a process share it.
struct Scratch : exchange::BufferPool {
  Scratch() : BufferPool(std::size_t{96} << 20U) {}
};

/// Sums take turns on one of the queues in SharedLayout, in the order of their tickets.
struct SharedTurns {
  std::uint64_t tickets = 0;
  std::uint64_t served = 0;
  std::uint64_t rounds = 0;  ///< Those that have been served have had so many.
};

struct Context {
  /// The communicator is connected, and must outlive it.
  explicit Context(const Communicator& of)
      : communicator(&of), ballots(of), posted(of), streams(of) {}

  /// Returns the first of two tags for posted messages that no other running collective has.
  int take_tags() { return 1 + 2 * static_cast<int>(tags++ % (PostedMessages::kTags / 2)); }

  /// Counts values that go to a peer as they are.
  void count_uncoded(WayBytes ExchangeStats::* phase, unsigned peer, std::size_t bytes) const {
    const exchange::Topology& topology = communicator->topology();
    const bool stays = topology.together(communicator->rank(), peer);
    WayBytes& counted = stays && topology.count() > 1 ? stats->inside_nodes : stats->*phase;
    counted.original += bytes;
    counted.payload += bytes;
    if (!stays) stats->between_nodes += bytes;
  }

  /// Forgets what a failed transaction has left half done. All ranks call it together.
  void reset() {
    exchanges.reset();
    // The counters in shared memory then need no reset, which would have to be agreed on.
    for (SharedTurns& turns : shared) turns = {.rounds = (failures + 1) << 40U};
    ++failures;
  }

  const Communicator* communicator;
  BallotBox ballots;
  PostedMessages posted;
  Streams streams;
  Exchanges exchanges{streams, *communicator};
  std::array<SharedTurns, 2> shared;
  std::shared_ptr<Scratch> scratch = common_to_process<Scratch>();
  std::uint64_t failures = 0;
  /// The caller polls without pause. Otherwise the link must have work until its next poll.
  bool is_awaited = false;

  // These describe the running transaction.
  std::uint32_t number = 0;  ///< So many have come before it.
  std::uint64_t signature = 0;
  /// The opening vote has shown that all ranks make the same call.
  bool is_confirmed = false;
  /// Its one all-reduce sends each share as one message. All ranks agree on this.
  bool is_whole = false;
  unsigned tags = 0;
  ExchangeStats* stats = nullptr;
};

}  // namespace gradwire::mpi
