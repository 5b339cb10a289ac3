// A delta between two blocks, at about the speed of memory: docs/spec/history.md, section 2.
//
// It subtracts bytes, so it needs no data type. An optimizer step moves most bf16 weights by a unit
// in the last place or not at all, which leaves one plane with few values and the other nearly
// empty.
#pragma once

#include "base/bytes.h"

namespace gradwire::delta {

inline constexpr std::size_t kBlockBytes = std::size_t{32} << 10U;  ///< at most
/// The encoder may write this far past the size of the block. The decoder may read 16 bytes past
/// the end of a delta.
inline constexpr std::size_t kBlockSlackBytes = 1024;

/// Writes the delta from `copy` to `block` and returns its size. Afterwards `copy` equals `block`.
std::size_t encode_block(ByteSpan block, std::uint8_t* copy, std::uint8_t* out);

/// Updates `stored`, and writes the result to `block`, which may be the same memory. Throws Error
/// if the delta is malformed.
void apply_block(ByteSpan delta, std::uint8_t* stored, std::span<std::uint8_t> block);

}  // namespace gradwire::delta
