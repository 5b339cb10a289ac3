// Decodes chunks of pipeline `cascade`, which level 0 writes (docs/spec/format.md 13).
#pragma once

#include <memory>

#include "lossless/chunk/chunk_decoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkDecoder> make_fast_decoder(const frame::TensorBody& body);

}  // namespace gradwire::lossless
