// What the encoder has decided for a tensor before it writes the first chunk.
// In: choices of the planner.
// Out: the header, side information and tables that chunks are coded with.
// Assumes: the caller's tensor outlives it.
#pragma once

#include "frame/tensor_header.h"
#include "gradwire/compress.h"
#include "lossless/chunk/table_set.h"
#include "stages/predict/conv/kernels.h"
#include "stages/predict/scaled/scaled.h"

namespace gradwire::lossless {

struct Plan {
  frame::TensorHeader header;
  bool map_zeros = false;   ///< scattered zeros by a flag map a chunk (else in-band)
  bool all_stored = false;  ///< do not try to code chunks
  bool reusable = false;    ///< tables get a code for every symbol, whether it occurs or not
  predict::Grid grid;
  Bytes scales, signs;  ///< sections of the grid's, where the pipeline has them
  predict::Taps taps;
  bool has_dynamic_codes = false;      ///< D.Huff instead of H.Huff (hybrid_huffman)
  Zeros zero_form = Zeros::automatic;  ///< runs or a bitmap (hybrid_huffman)
  std::int32_t base = 0;               ///< of the exponent window (scaled)
  std::vector<entropy::Table> tables;  ///< filled after counting
  std::uint8_t second = 0;             ///< table index of every chunk's second sequence
  /// Chunk c uses table g = groups[c], whose base is base + shifts[g]. Both may be empty, for 0.
  std::vector<std::uint8_t> groups;
  std::vector<std::int32_t> shifts;

  std::size_t group_count() const noexcept { return shifts.empty() ? 1 : shifts.size(); }
  std::uint8_t group_of(std::uint64_t c) const noexcept { return groups.empty() ? 0 : groups[c]; }
  std::int32_t base_of(std::size_t g) const noexcept {
    return base + (shifts.empty() ? 0 : shifts[g]);
  }
};

/// A plan, and the bits that it is estimated to take for the whole tensor.
struct Candidate {
  Plan plan;
  std::uint64_t bits = UINT64_MAX;
};

/// The header that all plans of a tensor share: dtype, dims, chunk size, streams.
frame::TensorHeader plain_header(const TensorView& tensor);

/// Everything stored: the plan of last resort.
Plan stored_plan(const TensorView& tensor);

/// The tensor's words for a run of elements: where they lie, or copied to aligned memory.
template <typename Word, typename Allocator>
const Word* load_words(const TensorView& tensor, std::uint64_t first, std::size_t n,
                       std::vector<Word, Allocator>& buffer) {
  const std::uint8_t* const at = tensor.data.data() + first * sizeof(Word);
  if (reinterpret_cast<std::uintptr_t>(at) % alignof(Word) == 0)
    return reinterpret_cast<const Word*>(at);
  if (buffer.size() < n) buffer.resize(n);
  std::memcpy(buffer.data(), at, n * sizeof(Word));
  return buffer.data();
}

}  // namespace gradwire::lossless
