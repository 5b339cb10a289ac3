// The codec of "An Efficient Lossless Gradient Compression Technique for Distributed Training
// Systems", as the specs `dhuff` and `hhuff`. Start with encoder.cc; each step has its own file.
//
//   distance_run_length   1. Zeros are coded apart, by distance-run-length encoding.
//   exponent_prediction   2. The exponents of the other values are predicted.
//   d_huff                3. The residuals get a dynamic Huffman code for each block,
//   h_huff                   or one of several fixed tables: hybrid Huffman coding.
//   k_means               4. K-means over probability vectors builds those tables.
//
// docs/papers/codec.md says which choices are ours, and docs/spec/format.md 15 defines the bytes.
#pragma once

#include "frame/tensor_body.h"
#include "gradwire/options.h"
#include "lossless/hybrid_huffman/workspace.h"

namespace gradwire::lossless::hybrid_huffman {

struct Settings {
  bool has_dynamic_codes = false;  ///< This selects D.Huff instead of H.Huff.
  Zeros zeros = Zeros::automatic;
};

/// Appends a chunk of f32, bf16 or f16 values, and returns its index entry without the length.
frame::ChunkEntry encode_chunk(DType dtype, ByteSpan values, Settings settings, Workspace& work,
                               ByteWriter& out);

}  // namespace gradwire::lossless::hybrid_huffman
