// The NCCL plugin's coder for f32 sums of 16-bit gradients (docs/spec/history.md 1.1). Its bytes
// are never stored, and may change with any release.
#pragma once

#include <optional>

#include "lossless/chunk/scratch.h"
#include "lossless/fast/body_writer.h"

namespace gradwire::lossless::sums {

/// Reusable memory of one thread.
struct Memory {
  Buffer upper_halves, counts, errors;
  cascade::Workspace work;
  FastMemory encoder;
  Scratch decoder;
};

/// Codes any f32 values with any odd divisor up to kMaxDivisor, and returns the size of the body.
/// Returns nothing if the body might not fit into `out`, all of which may be overwritten.
std::optional<std::size_t> encode(ByteSpan values, unsigned divisor, Memory& memory,
                                  std::span<std::uint8_t> out);

/// Fills all of `values`. The body is untrusted; a malformed one makes this throw Error.
void decode(ByteSpan body, Memory& memory, std::span<std::uint8_t> values);

}  // namespace gradwire::lossless::sums
