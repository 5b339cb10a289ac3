// Encoding of one tensor's chunks under a plan.
// In: a plan and the tensor.
// Out: counts of symbols (to choose tables from), then coded chunks.
// Assumes: count() and encode() may run for several chunks at once, each with its own scratch.
#pragma once

#include <memory>
#include <optional>

#include "frame/tensor_body.h"
#include "lossless/chunk/histograms.h"
#include "lossless/chunk/plan.h"
#include "lossless/chunk/scratch.h"

namespace gradwire::lossless {

/// What encode() put behind its output.
struct EncodedChunk {
  frame::ChunkEntry entry;
  std::size_t side_bytes = 0;
};

/// The tensor and the plan must outlive it.
class ChunkEncoder {
 public:
  virtual ~ChunkEncoder() = default;
  /// Sequences that are counted apart; none if the chunks need no tables of the tensor.
  virtual std::size_t sequences() const noexcept = 0;
  /// True when counts of a share of the elements will do: the code then gets room for every symbol.
  virtual bool counts_by_sample() const noexcept { return false; }
  /// True when count() with this `part` keeps the chunks: encode() must then get the scratch that
  /// count() got for the chunk, untouched in between.
  virtual bool keeps_chunks(std::size_t part) const noexcept;
  /// Adds one of `part` parts of chunk c's symbols to the counts, all with part = 1; constant
  /// chunks add none.
  virtual void count(std::uint64_t c, std::size_t part, Scratch& scratch,
                     Histograms& histograms) const = 0;
  /// Chooses tables from each group's counts and puts them into the plan. Call once.
  virtual void choose_tables(std::span<const Histograms> groups,
                             const CompressOptions& options) = 0;
  /// Builds the coders of the plan's tables. Call once, before encode().
  virtual void make_coders() = 0;
  /// Gives every symbol of every alphabet a count (for counts by sample and reusable plans).
  virtual void floor_counts(Histograms&) const noexcept {}
  /// Writes the pipeline's own sections, which follow the tables.
  virtual void write_sections(ByteWriter&) const {}
  /// Appends chunk c to `out`.
  EncodedChunk encode(std::uint64_t c, Scratch& scratch, Bytes& out) const;

 protected:
  ChunkEncoder(const TensorView& tensor, Plan& plan) : tensor_(&tensor), plan_(&plan) {}
  /// Appends the coded form, or leaves `out` alone and returns false when it is not under `limit`
  /// bytes.
  virtual bool encode_coded(std::uint64_t c, Scratch& scratch, std::size_t limit, Bytes& out,
                            EncodedChunk& chunk) const = 0;
  ByteSpan chunk_bytes(std::uint64_t c) const noexcept;
  bool is_constant(std::uint64_t c) const noexcept;

  const TensorView* tensor_;
  Plan* plan_;
};

/// Whether all elements of `width` bytes, at least one, are the same.
bool is_constant(ByteSpan elements, std::size_t width) noexcept;

/// Appends a sequence's streams and sizes to scratch.streams and scratch.sizes; false when a size
/// does not fit.
bool append_sequence(const entropy::SequenceEncoder& encoder, const entropy::Table& table,
                     unsigned streams_log2, const std::uint8_t* symbols, std::size_t n,
                     Scratch& scratch);

/// The cheapest table for a sequence of `parts` chunks under the options; ans only where it saves 1
/// % of `other_bits` + the sequence when the coder is automatic. Without a layout the sequence has
/// no gennorm model, and instead of these tables it gets the others.
entropy::Choice choose_for_options(const entropy::Counts& counts, const CompressOptions& options,
                                   std::uint64_t other_bits, unsigned parts,
                                   std::optional<entropy::GennormLayout> layout = std::nullopt);

}  // namespace gradwire::lossless
