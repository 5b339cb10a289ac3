// Decoding of one tensor, chunk by chunk (docs/spec/format.md 2 to 6).
// In: a parsed body.
// Out: the bytes of any chunk, checked against its checksum if asked.
// Assumes: the body outlives the decoder. Chunks may be decoded in any order and by several
// threads, each with its own scratch.
#pragma once

#include <functional>

#include "frame/tensor_body.h"
#include "lossless/chunk/scratch.h"
#include "lossless/chunk/table_set.h"
#include "stages/predict/conv/kernels.h"
#include "stages/predict/scaled/scaled.h"

namespace gradwire::lossless {

class TensorDecoder {
 public:
  TensorDecoder(const frame::TensorBody& body, bool verify);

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
  void decode_blocks(
      Scratch& scratch,
      const std::function<void(std::uint64_t first_element, ByteSpan values)>& sink) const;
  const frame::TensorBody& body() const noexcept { return *body_; }
  const std::vector<entropy::Table>& tables() const noexcept { return tables_; }
  const predict::Grid& grid() const noexcept { return grid_; }
  const predict::Taps& taps() const noexcept { return taps_; }

 private:
  bool is_cascade() const noexcept { return body_->header.pipeline == frame::Pipeline::cascade; }
  /// The pipeline decides which of these two compares a chunk's checksum.
  void verify_coded(std::uint64_t c) const;
  void verify_decoded(std::uint64_t c, ByteSpan values, std::size_t side_bytes) const;
  void prepare_coders();
  void decode_coded(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const;
  void decode_planes(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const;
  template <typename Word, typename Record>
  void decode_scaled(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const;
  /// The symbols of chunk c's `coded` elements, to scratch.compact and one more readable there;
  /// with `joint` their counts to scratch.second. Returns how many are zeros.
  std::size_t decode_symbols(std::uint64_t c, std::size_t coded, const struct ChunkParts& parts,
                             struct SequenceCursor& cursor, Scratch& scratch) const;
  /// Records of those that are none.
  template <typename Record>
  void unpack_counted(std::uint64_t c, std::size_t coded, std::size_t zeros,
                      const struct ChunkParts& parts, struct SequenceCursor& cursor,
                      Scratch& scratch, Record* records) const;
  /// Returns the `count` correction symbols of chunk c. With `nonzero`, they are spread to the
  /// elements that it flags.
  const std::uint8_t* decode_corrections(std::uint64_t c, std::size_t count, const Bitmap* nonzero,
                                         struct SequenceCursor& cursor, Scratch& scratch) const;
  template <typename Word>
  void decode_kernels(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const;
  /// Reads the next sequence of `scratch.sizes` and moves both cursors on.
  void decode_sequence(const DecoderSet& set, std::size_t table, std::size_t n,
                       struct SequenceCursor& cursor, std::uint8_t* symbols, std::uint64_t c) const;
  std::size_t streams_of(std::size_t table) const {
    return entropy::stream_count(tables_[table], body_->header.streams_log2);
  }
  /// Returns how many elements are neither in a dead line nor zeros of the chunk's flag map. If
  /// that is not all, scratch.coded flags them.
  std::size_t locate_zeros(std::uint64_t c, ByteReader& in, Scratch& scratch) const;
  [[noreturn]] void refuse(std::uint64_t c, const char* what) const;

  const frame::TensorBody* body_;
  bool verify_;
  std::vector<entropy::Table> tables_;
  predict::Grid grid_;
  predict::Taps taps_;
  fast::Matrix matrix_;
  DecoderSet first_, second_, third_;
};

}  // namespace gradwire::lossless
