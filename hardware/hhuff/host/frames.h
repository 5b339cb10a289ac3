// Tensors and files through the cores. The library writes and reads all that surrounds the chunks.
#pragma once

#include "bench/tensor_file.h"
#include "cores.h"

namespace gradwire::hardware::hhuff {

constexpr bool suits_cores(DType dtype) { return dtype == DType::bf16 || dtype == DType::f32; }

/// Appends a frame, or with `in_archive` a body. The tensor is bf16 or f32, and not empty.
void encode_tensor(Cores& cores, const TensorView& tensor, bool in_archive, Bytes& out);

/// Returns the elements of such a frame, or of the library's with `hhuff`. It is not trusted.
Bytes decode_frame(Cores& cores, ByteSpan frame);

/// These two leave to the library the tensors that the cores do not take: other dtypes, and in an
/// archive other methods than `hhuff`.
Bytes compress_file(Cores& cores, const TensorFile& file);
Bytes decompress_file(Cores& cores, ByteSpan archive);

}  // namespace gradwire::hardware::hhuff
