// Decodes chunks of pipeline `scaled` (docs/spec/format.md 3).
#pragma once

#include <memory>

#include "lossless/chunk/chunk_decoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkDecoder> make_scaled_decoder(const frame::TensorBody& body);

}  // namespace gradwire::lossless
