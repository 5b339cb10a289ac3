// Working memory of one worker.
// In: nothing.
// Out: buffers for one chunk that keep their capacity from chunk to chunk.
// Assumes: one user at a time.
#pragma once

#include <any>
#include <forward_list>
#include <tuple>
#include <vector>

#include "base/buffer.h"
#include "base/bytes.h"
#include "base/simd/bitmap.h"
#include "stages/predict/conv/kernels.h"

namespace gradwire::lossless {

struct Scratch {
  Buffer symbols, compact, second, joint, mask, corrections;
  /// These flag the elements outside dead lines, those that have a symbol, and those that are not
  /// zero. The flag map has a bit for each live element, which is set for a zero.
  Bitmap live, coded, nonzero, flag_map;
  std::vector<std::uint16_t> sizes;
  Bytes side, escapes;
  Buffer raw, streams;
  template <typename Word>
  using Words = std::vector<Word, UninitialisedAllocator<Word>>;
  /// A buffer of each type that words or their records may have.
  using Buffers = std::tuple<Words<std::uint8_t>, Words<std::uint16_t>, Words<std::uint32_t>,
                             Words<std::uint64_t>>;
  Buffers words, records, packed;
  std::vector<std::int32_t> scales;
  std::tuple<predict::KernelScratch<std::uint16_t>, predict::KernelScratch<std::uint32_t>> kernels;
  Buffer values;               ///< what decode_blocks hands over
  bool has_map = false;        ///< the chunk encoded last has a flag map
  ByteSpan ahead;              ///< memory that is needed once the symbols are decoded
  std::size_t side_bytes = 0;  ///< of the chunk decoded last: what stands before its raw_bytes

  template <typename Word>
  static Words<Word>& of(Buffers& store) noexcept {
    return std::get<Words<Word>>(store);
  }
  template <typename Word>
  static Word* sized(Buffers& store, std::size_t n) {
    return sized(of<Word>(store), n);
  }
  template <typename Word>
  static Word* sized(Words<Word>& buffer, std::size_t n) {
    if (buffer.size() < n) buffer.resize(n);
    return buffer.data();
  }

  /// Returns working memory of a pipeline's own type, which is made on first use.
  template <typename Memory>
  Memory& own() {
    for (std::any& held : own_) {
      if (auto* const memory = std::any_cast<Memory>(&held)) return *memory;
    }
    return own_.emplace_front().emplace<Memory>();
  }

 private:
  std::forward_list<std::any> own_;
};

}  // namespace gradwire::lossless
