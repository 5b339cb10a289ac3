// The lossless codec on buffers in a GPU's memory. It needs no CUDA to compile or to link.
//
// A message is for sending to the same release of gradwire. It has no checksum and is not a stored
// format; use compress.h for files.
#pragma once

#include <cstddef>

#include "gradwire/dtype.h"

struct CUstream_st;  // NOLINT(readability-identifier-naming): cudaStream_t points to it.

namespace gradwire::cuda {

/// The bytes that `encode` needs for the message of `count` values in bf16, f16 or f32. Throws
/// Error(invalid_argument) for another dtype, and Error(limit) from 2^32 values on.
std::size_t max_message_bytes(DType dtype, std::size_t count);

/// Encodes on the stream, waits for it, and returns the bytes of the message. `message` has
/// max_message_bytes, and is aligned to 8. Throws Error(invalid_argument) for memory that is not on
/// one GPU, and Error(unsupported) with the reason if the kernels cannot run there.
std::size_t encode(const void* values, std::size_t count, DType dtype, void* message,
                   CUstream_st* stream);

/// Decodes on the stream and waits for it. On any bytes, it stays within the two buffers. Throws
/// as `encode` does, and Error(corrupt) for a message that is cut off, malformed or of other
/// values.
void decode(const void* message, std::size_t bytes, void* values, std::size_t count, DType dtype,
            CUstream_st* stream);

}  // namespace gradwire::cuda
