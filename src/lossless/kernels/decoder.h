// Decodes chunks of pipeline `kernels` (docs/spec/format.md 6).
#pragma once

#include <memory>

#include "lossless/chunk/chunk_decoder.h"
#include "stages/predict/conv/kernels.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkDecoder> make_kernel_decoder(const frame::TensorBody& body);

/// Reads the section `taps`, which the body must have.
predict::Taps read_kernel_taps(const frame::TensorBody& body);

}  // namespace gradwire::lossless
