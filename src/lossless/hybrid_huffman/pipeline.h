// Lets the frame's writer and reader use the hybrid Huffman codec, which starts in encoder.h.
#pragma once

#include <memory>

#include "lossless/chunk/chunk_decoder.h"
#include "lossless/chunk/chunk_encoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkEncoder> make_hybrid_huffman_encoder(const TensorView& tensor, Plan& plan);
std::unique_ptr<ChunkDecoder> make_hybrid_huffman_decoder(const frame::TensorBody& body);

}  // namespace gradwire::lossless
