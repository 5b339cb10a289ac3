// Decodes chunks of pipeline `repeats` (docs/spec/format.md 14).
#pragma once

#include "frame/tensor_body.h"
#include "lossless/chunk/scratch.h"

namespace gradwire::lossless {

/// Writes chunk c's elements, for which `out` has the exact size. Throws Error(corrupt), or
/// Error(unsupported) if the chunk needs zstd and the system has none.
void decode_repeats(const frame::TensorBody& body, std::uint64_t c, std::span<std::uint8_t> out,
                    Scratch& scratch);

}  // namespace gradwire::lossless
