// Decodes chunks of pipeline `planes` (docs/spec/format.md 5).
#pragma once

#include <memory>

#include "lossless/chunk/chunk_decoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkDecoder> make_plane_decoder(const frame::TensorBody& body);

}  // namespace gradwire::lossless
