#include "lossless/hybrid_huffman/pipeline.h"

#include "lossless/hybrid_huffman/decoder.h"
#include "lossless/hybrid_huffman/encoder.h"

namespace gradwire::lossless {
namespace {

/// Each block chooses its own code, so nothing is counted or built for the tensor as a whole.
class HybridHuffmanEncoder final : public ChunkEncoder {
 public:
  HybridHuffmanEncoder(const TensorView& tensor, Plan& plan) : ChunkEncoder(tensor, plan) {}

  std::size_t sequences() const noexcept override { return 0; }
  void count(std::uint64_t /*c*/, std::size_t /*part*/, Scratch& /*scratch*/,
             Histograms& /*histograms*/) const override {}
  void choose_tables(std::span<const Histograms> /*groups*/,
                     const CompressOptions& /*options*/) override {}
  void make_coders() override {}

 protected:
  bool encode_coded(std::uint64_t c, Scratch& scratch, std::size_t limit, Bytes& out,
                    EncodedChunk& chunk) const override {
    const std::size_t start = out.size();
    const hybrid_huffman::Settings settings{
        .has_dynamic_codes = plan_->has_dynamic_codes,
        .zeros = plan_->zero_form,
    };
    ByteWriter writer(out);
    chunk.entry = hybrid_huffman::encode_chunk(tensor_->dtype, chunk_bytes(c), settings,
                                               scratch.own<hybrid_huffman::Workspace>(), writer);
    if (out.size() - start + chunk.entry.blocks < limit) return true;
    out.resize(start);
    return false;
  }
};

class HybridHuffmanDecoder final : public ChunkDecoder {
 public:
  explicit HybridHuffmanDecoder(const frame::TensorBody& body) : ChunkDecoder(body) {}

  void decode(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const override {
    hybrid_huffman::decode_chunk(body(), c, scratch.own<hybrid_huffman::Workspace>(), out);
  }
};

}  // namespace

std::unique_ptr<ChunkEncoder> make_hybrid_huffman_encoder(const TensorView& tensor, Plan& plan) {
  return std::make_unique<HybridHuffmanEncoder>(tensor, plan);
}

std::unique_ptr<ChunkDecoder> make_hybrid_huffman_decoder(const frame::TensorBody& body) {
  return std::make_unique<HybridHuffmanDecoder>(body);
}

}  // namespace gradwire::lossless
