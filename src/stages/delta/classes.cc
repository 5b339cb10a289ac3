#include "stages/delta/classes.h"

#include <algorithm>
#include <bit>

#include "base/bytes.h"
#include "base/numeric/float_format.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"

namespace gradwire::delta {
namespace {

/// A rule in the place of the key in an element: nothing is shifted before the end.
template <typename Word>
struct Cut {
  Word field, low, top;
  unsigned shift;
};

template <typename Word>
Cut<Word> cut_of(const ClassRule& rule) noexcept {
  const auto in_place = [&](unsigned key) {
    return static_cast<Word>(static_cast<Word>(std::min(key, rule.mask)) << rule.shift);
  };
  return {in_place(rule.mask), in_place(rule.low), in_place((rule.classes << rule.step) - 1),
          rule.shift + rule.step};
}

constexpr std::size_t kVectorBytes = 32;

template <typename Word>
void classify_block(const Word* reference, Cut<Word> cut, std::uint8_t* classes) noexcept {
  constexpr std::size_t kLanes = kVectorBytes / sizeof(Word);
  using Keys [[gnu::vector_size(kVectorBytes)]] = Word;
  using Bytes [[gnu::vector_size(kLanes)]] = std::uint8_t;
  const Keys field = Keys{} + cut.field, low = Keys{} + cut.low, top = Keys{} + cut.top;
  for (std::size_t i = 0; i < kBlock; i += kLanes) {
    Keys key;
    std::memcpy(&key, reference + i, sizeof key);
    key &= field;
    const Keys above = (key > low ? key : low) - low;
    const Keys found = (above < top ? above : top) >> static_cast<Word>(cut.shift);
    const Bytes bytes = __builtin_convertvector(found, Bytes);
    std::memcpy(classes + i, &bytes, sizeof bytes);
  }
}

constexpr std::size_t kAhead = 4096;  ///< bytes that are fetched before they are looked at

/// Classes of whole strips, and what is before each of their blocks.
template <typename AnyCounter, typename Word>
void build(const Word* reference, Cut<Word> cut, std::size_t strips, std::uint8_t* classes,
           std::uint16_t* before, ClassCounts& passed) noexcept {
  for (std::size_t s = 0; s < strips; ++s) {
    for (std::size_t at = 0; at < kStrip * kBlock; at += kBlock) {
      fetch_ahead(reference + at, kBlock * sizeof(Word), kAhead);
      classify_block(reference + at, cut, classes + at);
    }
    AnyCounter::count(classes, before, passed);
    reference += kStrip * kBlock;
    classes += kStrip * kBlock;
    before += kStrip;
  }
}

#ifdef GRADWIRE_HAS_AVX2
template <typename Word>
GRADWIRE_AVX2
    [[gnu::flatten]] void build_fast(const Word* reference, Cut<Word> cut, std::size_t strips,
                                     std::uint8_t* classes, std::uint16_t* before,
                                     ClassCounts& passed) noexcept {
  build<FastCounter>(reference, cut, strips, classes, before, passed);
}
#endif

}  // namespace

ClassRule class_rule(DType dtype) noexcept {
  if (dtype == DType::f8_e4m3) return {3, 15};
  if (dtype == DType::f8_e5m2) return {2, 31};
  if (!is_float(dtype)) return {};
  const FloatFormat format = float_format(dtype);
  return {format.fraction_bits, (1u << format.exponent_bits) - 1};
}

ClassRule finest_classes(ClassRule rule, unsigned least_key, unsigned most_key) noexcept {
  rule.low = std::max(least_key, most_key < kMaxClasses ? 0 : most_key - (kMaxClasses - 1));
  rule.step = 0;
  rule.classes = most_key - rule.low + 1;
  return rule;
}

template <typename Word>
void note_keys(std::span<const Word> elements, const ClassRule& rule, KeyRange& range) noexcept {
  const Word field = cut_of<Word>(rule).field;
  simd::dispatch([&] {
    Word least = field, most = 0;
    for (const Word element : elements) {
      least = std::min<Word>(least, element & field);
      most = std::max<Word>(most, element & field);
    }
    range.least = std::min(range.least, static_cast<unsigned>(least >> rule.shift));
    range.most = std::max(range.most, static_cast<unsigned>(most >> rule.shift));
  });
}

template <typename Word>
void ClassMap<Word>::build_strips(const Word* reference, const ClassRule& rule, std::size_t first,
                                  std::size_t strips, ClassCounts& passed) noexcept {
  const Cut<Word> cut = cut_of<Word>(rule);
  std::uint8_t* const classes = classes_.data() + first * kStrip * kBlock;
  std::uint16_t* const before = before_.data() + first * kStrip;
#ifdef GRADWIRE_HAS_AVX2
  if (simd::target() == simd::Target::avx2)
    return build_fast(reference, cut, strips, classes, before, passed);
#endif
  delta::build<Counter>(reference, cut, strips, classes, before, passed);
}

template <typename Word>
void ClassMap<Word>::build(std::span<const Word> reference, const ClassRule& rule) {
  constexpr std::size_t kElements = kStrip * kBlock;
  const std::size_t n = reference.size(), whole = n / kElements, left = n % kElements;
  before_.resize(kMaxClasses * kClassStride);
  classes_.resize((whole + (left > 0)) * kElements);
  ClassCounts all{};
  build_strips(reference.data(), rule, 0, whole, all);
  if (left > 0) {
    Word last[kElements] = {};  // what is behind the chunk is of class 0
    std::copy_n(&reference[n - left], left, last);
    build_strips(last, rule, whole, 1, all);
  }
  all[0] = static_cast<std::uint16_t>(all[0] - (classes_.size() - n));
  totals_ = {};
  for (unsigned c = 0; c < kMaxClasses && n > 0; ++c) {
    const unsigned least = c == classes_[0];  // so that a chunk of 2^16 of one class is not 0
    totals_[c] = static_cast<std::uint16_t>(all[c] - least) + least;
  }
}

template void note_keys(std::span<const std::uint8_t>, const ClassRule&, KeyRange&);
template void note_keys(std::span<const std::uint16_t>, const ClassRule&, KeyRange&);
template void note_keys(std::span<const std::uint32_t>, const ClassRule&, KeyRange&);
template void note_keys(std::span<const std::uint64_t>, const ClassRule&, KeyRange&);

template class ClassMap<std::uint8_t>;
template class ClassMap<std::uint16_t>;
template class ClassMap<std::uint32_t>;
template class ClassMap<std::uint64_t>;

}  // namespace gradwire::delta
