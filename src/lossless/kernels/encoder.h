// Encodes chunks of pipeline `kernels` (docs/spec/format.md 6).
#pragma once

#include <memory>

#include "lossless/chunk/chunk_encoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkEncoder> make_kernel_encoder(const TensorView& tensor, Plan& plan);

}  // namespace gradwire::lossless
