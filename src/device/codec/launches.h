// The arguments of the codec's kernels, which the host fills in. Each block takes one tile.
#pragma once

#include "device/codec/format.h"

namespace gradwire::device {

/// The parties of an exchange are nodes. A kernel's arguments hold a capacity for each.
inline constexpr u32 kMostParties = 256;

/// Says which values belong to each party's piece.
struct Pieces {
  u64 stride;      ///< values from one party's first tile to the next one's
  u32 count;       ///< values of each piece, or of all together if they are interleaved
  u32 interleave;  ///< the number of parties if their tiles alternate, and otherwise 1

  GRADWIRE_ANYWHERE u32 tiles() const {
    return static_cast<u32>(divide_up(u64{count}, kTile * interleave));
  }
  GRADWIRE_ANYWHERE u64 first_of(u32 party, u32 tile) const {
    return party * stride + u64{tile} * interleave * kTile;
  }
  GRADWIRE_ANYWHERE u32 count_of(u32 party, u32 tile) const {
    const u64 before = interleave > 1 ? first_of(party, tile) : u64{tile} * kTile;
    return before < count ? static_cast<u32>(smaller<u64>(count - before, kTile)) : 0;
  }
};

/// Buffers of equal length, one for each party but this one, in their order.
struct Slots {
  Address first;
  u32 words;  ///< of each
  u32 count;
  u32 own;  ///< the party that has none

  GRADWIRE_ANYWHERE Address address_of(u32 slot) const { return first + u64{8} * slot * words; }
  GRADWIRE_ANYWHERE u32 party_of(u32 slot) const { return slot < own ? slot : slot + 1; }
};

/// What the kernels keep in device memory. It is zero at first, and each launch resets its counts.
struct Counters {
  u64 pieces;                  ///< the finished messages, and in the upper half those that are cut
  u32 is_cut;                  ///< The last encoding has cut a message.
  u32 has_halted;              ///< The last addition has lacked a message, and has changed nothing.
  u64 messages[kMostParties];  ///< the words in use, and from bit 40 on the finished tiles
};

/// What the host learns of one message. The kernels write it to pinned memory.
struct Finding {
  u32 words;  ///< 0 if its header is not the expected one
  u16 is_cut;
  u16 is_damaged;
};

/// What the messages of one launch have in common.
struct Batch {
  Address values;
  Pieces pieces;
  Slots slots;
  Address findings;  ///< one for each slot
  u32 serial;
  u32 dtype;
  Address lacks;  ///< If it is not 0, the word there becomes 1 once a message is not whole.
};

/// It has a block for each tile of each slot.
struct EncodeLaunch {
  Batch batch;
  Address counters;
  u32 encodes_own;  ///< The one slot gets this party's piece.
  u32 follows_addition;
  u32 capacities[kMostParties];  ///< the words that are sent of each slot
};

/// It has a block for each tile of each slot.
struct DecodeLaunch {
  Batch batch;
};

/// How the parties' values are added; see "Summation order" in docs/spec/exchange-protocol.md.
struct SumRule {
  u64 ring_chunk;  ///< values in a chunk of order `gloo`, or 0 for order `rank`
  float before;    ///< multiplies each value, in order `gloo`
  float after;     ///< multiplies or divides the rounded sum
  u32 divides;
};

/// It has a block for each tile of this party's piece.
struct AddLaunch {
  Batch batch;
  Address sums;  ///< They lie as the values do, which they may replace.
  Address counters;
  SumRule rule;
  u64 first;  ///< the position of `batch.values` among all, from which chunks are counted
};

}  // namespace gradwire::device
