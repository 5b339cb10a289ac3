// Encodes chunks of pipeline `planes` (docs/spec/format.md 5): integers, bool and fp8, byte by
// byte.
#pragma once

#include <memory>

#include "lossless/chunk/chunk_encoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkEncoder> make_plane_encoder(const TensorView& tensor, Plan& plan);

/// Whether whole fp8 values get a code from their fitted distribution.
bool takes_gennorm_code(DType dtype, const CompressOptions& options) noexcept;

}  // namespace gradwire::lossless
