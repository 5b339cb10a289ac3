// A chunk's changes, to bits and back (docs/spec/format.md 12.5).
// In: a chunk's elements in the reference and in the result, laws; or the reference and bits.
// Out: bits; or the result, in the place of the reference.
// Assumes: at most kMaxChunk elements; nothing of the bits.
#pragma once

#include <array>
#include <optional>
#include <span>
#include <vector>

#include "base/buffer.h"
#include "base/bytes.h"
#include "stages/delta/classes.h"
#include "stages/delta/flags.h"
#include "stages/delta/law.h"
#include "stages/delta/order.h"

namespace gradwire::delta {

/// What a tensor's chunks have in common.
struct Rules {
  ClassRule classes;
  bool is_signed_magnitude = false;
  std::vector<Law> laws;  ///< one a class
};

inline constexpr unsigned kStepSlack = 64;  ///< steps behind those of a chunk, not to be used

/// Returns working memory for `count` steps and kStepSlack others.
template <typename Word>
Word* grown(std::vector<Word>& memory, std::size_t count) {
  if (memory.size() < count + kStepSlack) memory.resize(count + kStepSlack);
  return memory.data();
}

/// The changes of a chunk, class by class; keeps its memory.
template <typename Word>
class Changes {
 public:
  /// Room for changes of all elements; no class has any.
  void start(const ClassMap<Word>& map);

  std::uint32_t count(unsigned c) const noexcept { return count_[c]; }
  void set_count(unsigned c, std::uint32_t count) noexcept { count_[c] = count; }
  std::uint32_t total() const noexcept;
  /// Another one; in ascending order.
  void add(unsigned c, std::uint16_t rank, Word step) noexcept {
    const std::uint32_t at = first_[c] + count_[c]++;
    ranks_[at] = rank;
    steps_[at] = step;
  }
  /// Among the chunk's elements of the class, ascending. Dense chunks do without them.
  std::uint16_t* ranks(unsigned c) noexcept { return ranks_.data() + first_[c]; }
  const std::uint16_t* ranks(unsigned c) const noexcept { return ranks_.data() + first_[c]; }
  /// What is added to the orders of the elements, modulo 2^B.
  Word* steps(unsigned c) noexcept { return steps_.data() + first_[c]; }
  const Word* steps(unsigned c) const noexcept { return steps_.data() + first_[c]; }

 private:
  std::array<std::uint32_t, kMaxClasses> first_{}, count_{};
  std::vector<std::uint16_t> ranks_;
  std::vector<Word> steps_;
};

/// Both coders take a chunk with few changes change by change, and a dense one by sorting all its
/// elements into their classes. The bits are the same either way.
template <typename Word>
class ChunkEncoder {
 public:
  /// Finds the changes, by classes; laws are not looked at. False if there are none.
  bool compare(std::span<const Word> reference, std::span<const Word> result, const Rules& rules);
  /// Elements of the chunk that was compared last whose bits differ.
  std::uint32_t changed() const noexcept;
  /// Adds the chunk that was compared last to the counts of its tensor, one a class.
  void count(std::span<LawCounts> counts) const;
  /// Appends the chunk that was compared last, by the same classes.
  void encode(const Rules& rules, Bytes& out);

 private:
  template <typename AnyLoops>
  void compare_sparse(std::span<const Word> reference, std::span<const Word> result,
                      bool is_signed_magnitude);
  void compare_dense(std::span<const Word> reference, std::span<const Word> result,
                     bool is_signed_magnitude);
  void encode_class(const Law& law, unsigned c, BitWriter& out);
  std::uint64_t bound(const Law& law, unsigned c) const;

  ClassMap<Word> map_;
  Changes<Word> changes_;
  bool is_dense_ = false;
  std::vector<std::uint16_t> places_;      ///< of the changes in a sparse chunk
  std::array<Bitmap, kMaxClasses> moved_;  ///< of a dense one: which elements of a class change
  std::vector<Word> sizes_;                ///< of the changes that a question is asked of
  Bitmap answers_;
  FlagCoder flags_;
  Buffer stream_;
};

template <typename Word>
class ChunkDecoder {
 public:
  /// Replaces the reference by the result and says how many elements' bits differ. Nothing for bits
  /// that no encoder makes; the elements are then as they were.
  std::optional<std::uint32_t> apply(const Rules& rules, ByteSpan bits, std::span<Word> elements);

 private:
  bool read_sparse(const Law& law, BitReader& in, unsigned c);
  bool read_dense(const Law& law, BitReader& in, unsigned c);
  bool read_steps(const Law& law, BitReader& in, std::uint32_t count, Word* steps);
  void change_sparse(std::span<Word> elements, bool is_signed_magnitude) noexcept;
  void change_dense(std::span<Word> elements, bool is_signed_magnitude) noexcept;

  ClassMap<Word> map_;
  Changes<Word> changes_;  ///< In a dense chunk, every element has a step, which may be 0.
  std::array<Bitmap, kMaxDepth + 1> answers_;  ///< by question
  std::array<std::vector<Word>, 3> scratch_;
  FlagCoder flags_;
};

}  // namespace gradwire::delta
