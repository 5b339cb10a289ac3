// The layout of a message, as docs/spec/device-message.md specifies it. Places and sizes count
// words of 8 bytes.
#pragma once

#include "device/simt.h"

namespace gradwire::device {

// A warp codes a tile. Each lane has eight neighboring values of each of its groups.
inline constexpr u32 kGroups = 16;
inline constexpr u32 kEights = kGroups * kLanes;
inline constexpr u32 kTile = 8 * kEights;

struct alignas(8) Header {
  u32 words;
  u32 count;   ///< of the values from which the pieces were cut
  u32 serial;  ///< tells a message from the one that its buffer held before
  u16 dtype;
  u16 is_cut;  ///< One of the sender's messages is longer than what it sends of it.
};

/// The header and the index, which has each tile's place, or 0 for a tile of zeros.
GRADWIRE_ANYWHERE constexpr u32 first_place(u32 tiles) { return 2 + divide_up(tiles, 2); }

/// The first 32 bits of a tile. The place of its low halves and the predictions follow.
struct TileHead {
  u32 eights;     ///< that are coded, from 1 to kEights
  u32 table;      ///< up to kStoredTable
  u32 has_map;    ///< of zeros
  u32 planes;     ///< of the bits by which each lane's stream exceeds `least_bits`
  u32 low_width;  ///< the code of the one width of all low halves, or 0
  u32 least_bits;

  GRADWIRE_DEVICE u32 packed() const {
    return (eights - 1) | table << 9U | has_map << 15U | planes << 16U | low_width << 20U |
           least_bits / 4 << 24U;
  }
  GRADWIRE_DEVICE static TileHead unpack(u32 bits) {
    return {
        .eights = (bits & 511U) + 1,
        .table = bits >> 9U & 63U,
        .has_map = bits >> 15U & 1U,
        .planes = bits >> 16U & 15U,
        .low_width = bits >> 20U & 15U,
        .least_bits = 4 * (bits >> 24U),
    };
  }
  /// The place of the signs and fractions in the tile.
  GRADWIRE_DEVICE u32 words() const { return 3 + divide_up(planes, 2); }
};

// These count 32-bit words from the start of a tile.
inline constexpr u32 kPredictionsAt = 2;
inline constexpr u32 kPlanesAt = 6;

/// A lane's stream has at most the 8 bits of each of its exponents, in words of 32 bits.
inline constexpr u32 kStreamWords = 2 * kGroups;
/// A zero map begins with two masks of lanes for each group.
inline constexpr u32 kMapWords = kGroups;

/// The code 15 stands for 16 bits, since a sum that needs 15 is rare.
GRADWIRE_DEVICE u32 width_of(u32 code) { return code == 15 ? 16 : code; }

/// No message of so many tiles is longer, if each value has a low half of `low_bits`.
GRADWIRE_ANYWHERE constexpr u64 most_words(u32 tiles, u32 low_bits) {
  // Beside the head and the masks, a map may add 7 values and 2 paddings. Its other bytes are
  // fewer than the zeros that it drops.
  constexpr u32 kOverhead = 9 + kMapWords + 6;
  return first_place(tiles) + u64{tiles} * (kTile * (16 + low_bits) / 64 + kOverhead);
}

}  // namespace gradwire::device
