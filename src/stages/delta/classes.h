// Elements by class, and the places of a class's elements (docs/spec/format.md 12.2).
// In: the reference's elements of a chunk.
// Out: how many elements each class has; the place of the r-th of a class, in any order of r that
// ascends.
// Assumes: a chunk of at most kMaxChunk elements.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <span>
#include <vector>

#include "base/simd/unroll.h"
#include "gradwire/dtype.h"
#include "stages/delta/class_counts.h"

namespace gradwire::delta {

/// Which elements make a class: those whose key, the exponent field of a float and 0 of all else,
/// is one of the 2^step from `low` + class * 2^step on; below and above them the first and the last
/// class go on.
struct ClassRule {
  unsigned shift = 0;  ///< of the key in an element
  unsigned mask = 0;   ///< of the key, once shifted
  unsigned low = 0;
  unsigned step = 0;
  unsigned classes = 1;

  unsigned class_of(std::uint64_t element) const noexcept {
    const auto key = static_cast<unsigned>(element >> shift & mask);
    return std::min((std::max(key, low) - low) >> step, classes - 1);
  }
};

/// One class for all keys of the dtype.
ClassRule class_rule(DType dtype) noexcept;
/// A class for each key, up to the largest in use.
ClassRule finest_classes(ClassRule rule, unsigned least_key, unsigned most_key) noexcept;

struct KeyRange {
  unsigned least = UINT32_MAX, most = 0;
};

/// Widens the range to the keys of these elements.
template <typename Word>
void note_keys(std::span<const Word> elements, const ClassRule& rule, KeyRange& range) noexcept;

/// The classes of a chunk.
template <typename Word>
class ClassMap {
 public:
  void build(std::span<const Word> reference, const ClassRule& rule);

  std::uint8_t class_of(std::size_t i) const noexcept { return classes_[i]; }
  /// Elements of a class.
  std::uint32_t total(unsigned c) const noexcept { return totals_[c]; }
  /// Elements of a class before each block, whole strips of them. Those behind the chunk's last
  /// block have all before them.
  std::span<const std::uint16_t> before(unsigned c) const noexcept {
    return {before_.data() + c * kClassStride, classes_.size() / kBlock};
  }
  /// Calls visit(i, at) for each of n elements, where `at` is its place once they are sorted by
  /// class. It walks several parts of the chunk in turn, so that no count waits for its last use.
  template <typename Visit>
  void visit_sorted(std::size_t n, const Visit& visit) const noexcept {
    constexpr std::size_t kParts = 4;
    const std::size_t blocks = (n - 1) / kBlock / kParts, length = blocks * kBlock;
    std::array<std::array<std::uint32_t, kMaxClasses>, kParts> next;
    for (std::uint32_t c = 0, first = 0; c < kMaxClasses; first += totals_[c++])
      for (std::size_t part = 0; part < kParts; ++part)
        next[part][c] = first + before(c)[part * length / kBlock];
    const std::uint8_t* const classes = classes_.data();
    for (std::size_t i = 0; i < length; ++i) {
      GRADWIRE_UNROLL
      for (std::size_t part = 0; part < kParts; ++part)
        visit(part * length + i, next[part][classes[part * length + i]]++);
    }
    for (std::size_t i = kParts * length; i < n; ++i) visit(i, next[kParts - 1][classes[i]]++);
  }
  /// The classes of a block's elements; what is behind the chunk's last element is of class 0.
  const std::uint8_t* block(std::size_t block) const noexcept {
    return classes_.data() + block * kBlock;
  }

 private:
  void build_strips(const Word* reference, const ClassRule& rule, std::size_t first,
                    std::size_t strips, ClassCounts& passed) noexcept;

  std::vector<std::uint8_t> classes_;  ///< whole strips
  std::vector<std::uint16_t> before_;  ///< class after class
  std::array<std::uint32_t, kMaxClasses> totals_{};
};

}  // namespace gradwire::delta
