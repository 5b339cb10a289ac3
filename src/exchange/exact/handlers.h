// Where the pieces of the exact all-reduces come from and go to.
// In: the bucket's memory, its shards, the ranks' roles, the rule of addition.
// Out: a handler for a flow.
// Assumes: what is given by reference outlives the handler.
#pragma once

#include "exchange/exact/addition.h"
#include "exchange/exact/piece_coder.h"
#include "exchange/protocol/flow.h"
#include "exchange/protocol/roles.h"

namespace gradwire::exchange {

/// What is whose.
struct Ownership {
  Roles roles;
  std::vector<Shard> shards;  ///< one a rank, those of mere workers empty
};

/// A bucket's memory and its coder, with the clock on them. Threads may code different pieces.
class BucketMemory {
 public:
  BucketMemory(PieceCoder& coder, std::uint8_t* data, ExchangeStats& stats)
      : coder_(coder), data_(data), stats_(stats) {
    stats_.groups.resize(coder.groups());
  }

  std::uint8_t* at(const Piece& piece) const;
  std::size_t bytes(const Piece& piece) const;
  std::size_t bound(const Piece& piece) const { return coder_.bound(piece); }
  /// A payload that goes to so many ranks, counted for the way of this handler. With a
  /// `reference`, an earlier version of the piece, it is the difference from that.
  std::size_t encode(const Piece& piece, std::size_t receivers, WayBytes ExchangeStats::* way,
                     PayloadWriter& out, const std::uint8_t* reference = nullptr);
  /// Overwrites a piece by a peer's values.
  void decode(const Piece& piece, const Payload& payload, const std::uint8_t* reference = nullptr);
  /// Overwrites a piece by the sum of all workers' values, its own among them if it is one.
  void add(const Piece& piece, std::span<const Payload> payloads, const AdditionRule& rule,
           const Roles& roles);

 private:
  template <typename Work>
  void timed(double ExchangeStats::* total, const Work& work);

  PieceCoder& coder_;
  std::uint8_t* data_;
  ExchangeStats& stats_;
  std::mutex stats_mutex_;
};

/// Shards to their owners, which add them.
std::unique_ptr<TurnHandler> to_owners(BucketMemory& memory, const AdditionRule& rule,
                                       const Ownership& ownership, unsigned rank);
/// Sums from their owners.
std::unique_ptr<TurnHandler> from_owners(BucketMemory& memory, const Ownership& ownership,
                                         unsigned rank);
/// Everything to everybody; each adds for itself.
std::unique_ptr<TurnHandler> to_all(BucketMemory& memory, const AdditionRule& rule,
                                    const Shard& whole, const Roles& roles);

}  // namespace gradwire::exchange
