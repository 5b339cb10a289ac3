// Lets zstd code tensors with repeated values at levels 2 and 3 (docs/spec/format.md 14).
// The NCCL plugin and lossy bodies call encode_tensor instead, and so never depend on zstd.
#pragma once

#include "lossless/tensor_encoder.h"

namespace gradwire::lossless {

/// From `start` on, `out` holds what encode_tensor or encode_planned wrote for these arguments.
/// Replaces that by pipeline `repeats` if a sample shows repeats and the result is smaller.
void recode_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                    std::size_t start, Bytes& out);

/// Calls encode_tensor and then recode_repeats.
void encode_with_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                         EncoderMemory& memory, Bytes& out);

}  // namespace gradwire::lossless
