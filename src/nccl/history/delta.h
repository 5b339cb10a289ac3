// A delta between two blocks, at about the speed of memory: docs/spec/history.md, section 2.
//
// It subtracts bytes, so it needs no data type. An optimizer step moves most bf16 weights by a unit
// in the last place or not at all, which leaves one plane with few values and the other nearly
// empty.
#pragma once

#include "base/bytes.h"

namespace gradwire::nccl::history {

/// The encoder may write this far past the size of the block, and the decoder may read this far
/// past the end of a delta.
inline constexpr std::size_t kDeltaSlackBytes = 1024;

/// Writes the delta from `copy` to `block` and returns its size. Afterwards `copy` equals `block`.
std::size_t encode_delta(ByteSpan block, std::uint8_t* copy, std::uint8_t* out);

/// Updates `stored`, and writes the result to `block` too. Throws Error if the delta is malformed.
void apply_delta(ByteSpan delta, std::uint8_t* stored, std::span<std::uint8_t> block);

}  // namespace gradwire::nccl::history
