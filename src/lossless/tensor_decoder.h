// Verifies a tensor's chunks, and hands the coded ones to its pipeline (docs/spec/format.md 2).
// In: a parsed body.
// Out: the bytes of any chunk, checked against its checksum if asked.
// Assumes: the body outlives the decoder. Chunks may be decoded in any order and by several
// threads, each with its own scratch.
#pragma once

#include <memory>

#include "lossless/chunk/chunk_decoder.h"

namespace gradwire::lossless {

class TensorDecoder {
 public:
  TensorDecoder(const frame::TensorBody& body, bool verify);
  /// `chunks` takes the place of the pipeline's own decoder, as the cores in hardware/ do.
  TensorDecoder(const frame::TensorBody& body, bool verify, std::unique_ptr<ChunkDecoder> chunks);

  /// Writes chunk c's elements; `out` has exactly their bytes. Memory that the caller needs next
  /// may be fetched meanwhile.
  void decode_chunk(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch,
                    ByteSpan ahead) const;
  void decode_chunk(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const {
    decode_chunk(c, out, scratch, out);
  }
  /// All chunks, one after the other; `out` has exactly the tensor's bytes.
  void decode_all(std::span<std::uint8_t> out, Scratch& scratch) const;
  /// Hands all elements to `sink` in order: at most 8 KiB at a time at level 0, a chunk at other
  /// levels, and stored chunks in place (so `values` may be unaligned). `values` is valid during
  /// the call only. A malformed body may throw after some blocks were handed over.
  void decode_blocks(Scratch& scratch, const ValueSink& sink) const;
  const frame::TensorBody& body() const noexcept { return *body_; }

 private:
  /// The pipeline decides which of these two compares a chunk's checksum.
  void verify_coded(std::uint64_t c) const;
  void verify_decoded(std::uint64_t c, ByteSpan values, std::size_t side_bytes) const;

  const frame::TensorBody* body_;
  bool verify_;
  std::unique_ptr<const ChunkDecoder> chunks_;
};

}  // namespace gradwire::lossless
