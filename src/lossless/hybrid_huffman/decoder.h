// Undoes the steps of encoder.h. The input is not trusted.
#pragma once

#include "frame/tensor_body.h"
#include "lossless/hybrid_huffman/workspace.h"

namespace gradwire::lossless::hybrid_huffman {

/// Decodes the coded chunk c; `values` has exactly the bytes of its elements.
void decode_chunk(const frame::TensorBody& body, std::uint64_t c, Workspace& work,
                  std::span<std::uint8_t> values);

}  // namespace gradwire::lossless::hybrid_huffman
