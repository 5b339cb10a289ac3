// Encodes chunks of pipeline `scaled` (docs/spec/format.md 3).
#pragma once

#include <memory>

#include "lossless/chunk/chunk_encoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkEncoder> make_scaled_encoder(const TensorView& tensor, Plan& plan);

}  // namespace gradwire::lossless
