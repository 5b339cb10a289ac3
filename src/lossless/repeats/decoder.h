// Decodes chunks of pipeline `repeats` (docs/spec/format.md 14).
#pragma once

#include <memory>

#include "lossless/chunk/chunk_decoder.h"

namespace gradwire::lossless {

/// Decodes all of a body of another pipeline, which a chunk may hold.
using DecodeNested = void (*)(const frame::TensorBody& body, std::span<std::uint8_t> out,
                              Scratch& scratch);

/// Decoding a chunk throws Error(unsupported) if it needs zstd and the system has none.
std::unique_ptr<ChunkDecoder> make_repeats_decoder(const frame::TensorBody& body,
                                                   DecodeNested decode_nested);

}  // namespace gradwire::lossless
