// Joins the encoder's fields into a chunk (docs/spec/format.md 15.2), and splits one for the
// decoder.
#pragma once

#include "cores.h"
#include "frame/tensor_body.h"

namespace gradwire::hardware::hhuff {

/// Appends a chunk of this many elements, and returns its entry of the index.
frame::ChunkEntry join_chunk(const EncodedFields& fields, DType dtype, std::size_t elements,
                             Bytes& out);

/// Decodes the coded chunk c, which is not trusted; `elements` has exactly its bytes.
void decode_chunk(Cores& cores, const frame::TensorBody& body, std::uint64_t c,
                  std::span<std::uint8_t> elements);

}  // namespace gradwire::hardware::hhuff
