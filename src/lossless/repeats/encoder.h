// Lets zstd code tensors with repeated values at levels 2 and 3 (docs/spec/format.md 14).
// Lossy bodies call encode_tensor instead, and the NCCL plugin is linked without this folder.
#pragma once

#include "lossless/tensor_encoder.h"

namespace gradwire::lossless {

/// From `start` on, `out` holds what encode_tensor or encode_planned wrote for these arguments.
/// Replaces that by pipeline `repeats` if that saves enough (see forecast.h).
void recode_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                    std::size_t start, Bytes& out);

/// Appends what encode_tensor and then recode_repeats would, but never holds a large body that it
/// then replaces.
void encode_with_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                         EncoderMemory& memory, Bytes& out);

}  // namespace gradwire::lossless
