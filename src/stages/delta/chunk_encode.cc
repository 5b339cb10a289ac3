#include <algorithm>
#include <bit>

#include "base/match.h"
#include "base/simd/compact.h"
#include "stages/delta/chunk.h"
#include "stages/delta/rest.h"
#include "stages/delta/runs.h"

namespace gradwire::delta {
namespace {

/// A bit for each of a block's elements that differs.
template <typename AnyMatch, typename Word>
std::uint64_t changed_mask(const Word* reference, const Word* result) noexcept {
  std::uint8_t differs[kBlock];
  for (std::size_t i = 0; i < kBlock; ++i) differs[i] = reference[i] != result[i];
  return AnyMatch::mask(differs, 1);
}

constexpr unsigned kPlacesAtOnce = 4;

/// The places of bits, some at once whether there are as many or not: how many there are is not to
/// be predicted.
inline std::uint16_t* put_places(std::uint64_t mask, std::size_t first,
                                 std::uint16_t* to) noexcept {
  constexpr std::uint64_t kLast = std::uint64_t{1} << 63;
  std::uint16_t* const end = to + std::popcount(mask);
  do {
    for (unsigned k = 0; k < kPlacesAtOnce; ++k) {
      const int bit = std::countr_zero(mask | kLast);  // without a branch for a mask that is 0
      to[k] = static_cast<std::uint16_t>(first + static_cast<unsigned>(bit));
      mask &= mask - 1;
    }
    to += kPlacesAtOnce;
  } while (to < end);
  return end;
}

/// Places of the elements that differ, and kPlacesAtOnce others behind them; returns how many.
template <typename AnyMatch, typename Word>
std::size_t find_places(std::span<const Word> reference, std::span<const Word> result,
                        std::uint16_t* places) noexcept {
  std::uint16_t* to = places;
  const std::size_t left = reference.size() % kBlock, whole = reference.size() - left;
  for (std::size_t i = 0; i < whole; i += kBlock)
    to = put_places(changed_mask<AnyMatch>(&reference[i], &result[i]), i, to);
  for (std::size_t i = whole; i < reference.size(); ++i)
    if (reference[i] != result[i]) *to++ = static_cast<std::uint16_t>(i);
  return static_cast<std::size_t>(to - places);
}

template <typename AnyMatch, typename Word>
void sort_changes(const ClassMap<Word>& map, std::span<const std::uint16_t> places,
                  const Word* reference, const Word* result, bool is_signed_magnitude,
                  Changes<Word>& changes) noexcept {
  for (const std::uint16_t i : places) {
    const std::size_t block = i / kBlock;
    const std::uint8_t c = map.class_of(i);
    const std::uint64_t below =
        AnyMatch::mask(map.block(block), c) & ((std::uint64_t{1} << i % kBlock) - 1);
    changes.add(c, static_cast<std::uint16_t>(map.before(c)[block] + std::popcount(below)),
                static_cast<Word>(ordered(result[i], is_signed_magnitude) -
                                  ordered(reference[i], is_signed_magnitude)));
  }
}

/// The loops of a comparison for CPUs of any kind.
template <typename Word>
struct Loops {
  static std::size_t find(std::span<const Word> reference, std::span<const Word> result,
                          std::uint16_t* places) noexcept {
    return find_places<Match>(reference, result, places);
  }
  static void sort(const ClassMap<Word>& map, std::span<const std::uint16_t> places,
                   const Word* reference, const Word* result, bool is_signed_magnitude,
                   Changes<Word>& changes) noexcept {
    sort_changes<Match>(map, places, reference, result, is_signed_magnitude, changes);
  }
};

#ifdef GRADWIRE_HAS_AVX2
/// The same for simd::Target::avx2.
template <typename Word>
struct FastLoops {
  GRADWIRE_AVX2 [[gnu::flatten]] static std::size_t find(std::span<const Word> reference,
                                                         std::span<const Word> result,
                                                         std::uint16_t* places) noexcept {
    return find_places<FastMatch>(reference, result, places);
  }
  GRADWIRE_AVX2 [[gnu::flatten]] static void sort(const ClassMap<Word>& map,
                                                  std::span<const std::uint16_t> places,
                                                  const Word* reference, const Word* result,
                                                  bool is_signed_magnitude,
                                                  Changes<Word>& changes) noexcept {
    sort_changes<FastMatch>(map, places, reference, result, is_signed_magnitude, changes);
  }
};
#endif

/// Whether about every eighth element differs, or more. Only the speed depends on the answer.
template <typename Word>
bool looks_dense(std::span<const Word> reference, std::span<const Word> result) noexcept {
  constexpr std::size_t kStride = 65 * kBlock;
  std::size_t seen = 0, changed = 0;
  for (std::size_t i = 0; i + kBlock <= reference.size(); i += kStride, seen += kBlock)
    changed += std::popcount(changed_mask<Match>(&reference[i], &result[i]));
  return 8 * changed > seen;
}

/// Finds the step of every element, and then sorts them by class.
template <typename Word>
void sort_steps(const ClassMap<Word>& map, std::span<const Word> reference, const Word* result,
                bool is_signed_magnitude, Word* steps, Word* sorted) noexcept {
  for (std::size_t i = 0; i < reference.size(); ++i) {
    steps[i] = static_cast<Word>(ordered(result[i], is_signed_magnitude) -
                                 ordered(reference[i], is_signed_magnitude));
  }
  map.visit_sorted(reference.size(), [=](std::size_t i, std::size_t at) { sorted[at] = steps[i]; });
}

template <typename Word>
void find_sizes(std::span<const Word> steps, Word* sizes) noexcept {
  for (std::size_t k = 0; k < steps.size(); ++k) sizes[k] = step_of(steps[k]).size;
}

/// Flags the values that exceed `bound`. It reads up to kStepSlack others behind them.
template <typename Word>
void mark_larger(const Word* values, std::size_t count, Word bound, Bitmap& flags) {
  flags.assign(count, [&](std::span<std::uint64_t> words) {
    simd::dispatch([=] {
      for (std::size_t w = 0; w * kBlock < count; ++w) {
        std::array<std::uint8_t, kBlock> is_small;
        for (std::size_t i = 0; i < kBlock; ++i)
          is_small[i] = values[w * kBlock + i] <= bound ? UINT8_MAX : 0;
        words[w] = match_mask(is_small.data(), 0);
      }
    });
  });
}

/// Does what SizeCounts::note does for each step, by loops that can be vectorized.
template <typename Word>
SizeCounts count_sizes(std::span<const Word> steps) noexcept {
  constexpr std::uint8_t kLast = kMaxDepth + 2;
  constexpr std::size_t kBatch = 224;  // whose counts fit in a byte
  using Sum = std::conditional_t<sizeof(Word) <= 2, std::uint32_t, std::uint64_t>;
  SizeCounts counts;
  for (; steps.size() >= kBatch; steps = steps.subspan(kBatch)) {
    std::array<std::uint8_t, kBatch> clamped;
    Sum sum = 0;
    Word most = 0;
    for (std::size_t i = 0; i < kBatch; ++i) {
      const Word size = step_of(steps[i]).size;
      clamped[i] = static_cast<std::uint8_t>(std::min<Word>(size, kLast));
      sum += sizeof(Word) < 8
                 ? size
                 : static_cast<Sum>(std::min<std::uint64_t>(size, LawCounts::kMostSummed));
      most = std::max(most, size);
    }
    counts.sum += sum;
    counts.most = std::max<std::uint64_t>(counts.most, most);
    for (std::uint8_t size = 1; size <= kLast; ++size) {
      std::uint8_t equal = 0;
      for (const std::uint8_t each : clamped)
        equal = static_cast<std::uint8_t>(equal + (each == size));
      counts.of[size] += equal;
    }
  }
  for (const Word step : steps) counts.note(step_of(step).size);
  return counts;
}

}  // namespace

template <typename Word>
bool ChunkEncoder<Word>::compare(std::span<const Word> reference, std::span<const Word> result,
                                 const Rules& rules) {
  map_.build(reference, rules.classes);
  changes_.start(map_);
  is_dense_ = looks_dense(reference, result);
  if (is_dense_) {
    compare_dense(reference, result, rules.is_signed_magnitude);
#ifdef GRADWIRE_HAS_AVX2
  } else if (simd::target() == simd::Target::avx2) {
    compare_sparse<FastLoops<Word>>(reference, result, rules.is_signed_magnitude);
#endif
  } else {
    compare_sparse<Loops<Word>>(reference, result, rules.is_signed_magnitude);
  }
  return changes_.total() > 0;
}

template <typename Word>
template <typename AnyLoops>
void ChunkEncoder<Word>::compare_sparse(std::span<const Word> reference,
                                        std::span<const Word> result, bool is_signed_magnitude) {
  places_.resize(reference.size() + kPlacesAtOnce);
  const std::size_t count = AnyLoops::find(reference, result, places_.data());
  AnyLoops::sort(map_, {places_.data(), count}, reference.data(), result.data(),
                 is_signed_magnitude, changes_);
}

template <typename Word>
void ChunkEncoder<Word>::compare_dense(std::span<const Word> reference,
                                       std::span<const Word> result, bool is_signed_magnitude) {
  Word* const steps = grown(sizes_, reference.size());
  simd::dispatch([&] {
    sort_steps(map_, reference, result.data(), is_signed_magnitude, steps, changes_.steps(0));
  });
  for (unsigned c = 0; c < kMaxClasses; ++c) {
    if (map_.total(c) == 0) continue;
    mark_larger(changes_.steps(c), map_.total(c), Word{0}, moved_[c]);
    if (!moved_[c].is_full()) compact(changes_.steps(c), moved_[c], changes_.steps(c));
    changes_.set_count(c, static_cast<std::uint32_t>(moved_[c].count()));
  }
}

template <typename Word>
std::uint32_t ChunkEncoder<Word>::changed() const noexcept {
  return changes_.total();
}

template <typename Word>
void ChunkEncoder<Word>::count(std::span<LawCounts> counts) const {
  for (unsigned c = 0; c < counts.size(); ++c) {
    const std::span<const Word> steps(changes_.steps(c), changes_.count(c));
    const SizeCounts sizes = simd::dispatch([&] { return count_sizes(steps); });
    counts[c].add(sizes.law_counts(map_.total(c)));
  }
}

/// Bits at most, whatever the questions' answers are.
template <typename Word>
std::uint64_t ChunkEncoder<Word>::bound(const Law& law, unsigned c) const {
  const auto question = [](const RunCode& code, std::uint64_t flags, std::uint64_t told) {
    return told * (1 + code.low_bits) + (flags >> code.low_bits) + 1;
  };
  const std::uint64_t changed = changes_.count(c), elements = map_.total(c);
  std::uint64_t bits =
      question(law.codes[0], elements, law.codes[0].rare ? changed : elements - changed);
  for (unsigned j = 1; j <= law.depth; ++j) bits += question(law.codes[j], changed, changed);
  const unsigned width = std::max<unsigned>(8 * sizeof(Word), law.rest_bits);
  return bits + changed * (1 + rest_bound(width));
}

template <typename Word>
void ChunkEncoder<Word>::encode_class(const Law& law, unsigned c, BitWriter& out) {
  const std::uint32_t count = changes_.count(c);
  const Word* const steps = changes_.steps(c);
  if (is_dense_) {
    flags_.write(moved_[c], law.codes[0], out);
  } else {
    write_runs({changes_.ranks(c), count}, map_.total(c), law.codes[0], out);
  }
  if (count == 0) return;
  Word* const sizes = grown(sizes_, count);
  simd::dispatch([=] { find_sizes<Word>({steps, count}, sizes); });
  std::size_t asked = count;
  for (unsigned j = 1; j <= law.depth && asked > 0; ++j) {
    mark_larger(sizes, asked, static_cast<Word>(j), answers_);
    flags_.write(answers_, law.codes[j], out);
    compact(sizes, answers_, sizes);
    asked = answers_.count();
  }
  mark_larger(steps, count, static_cast<Word>(kSign<Word> - 1), answers_);
  flags_.write(answers_, {.low_bits = 0, .rare = false},
               out);  // This code is the flags themselves.
  if (law.rest_bits != kNoRest)
    write_rests<Word>({sizes, asked}, static_cast<Word>(law.depth + 1), law.rest_bits, out);
}

template <typename Word>
void ChunkEncoder<Word>::encode(const Rules& rules, Bytes& out) {
  std::uint64_t bits = 0;
  for (unsigned c = 0; c < rules.laws.size(); ++c)
    if (rules.laws[c].changes) bits += bound(rules.laws[c], c);
  stream_.resize(static_cast<std::size_t>(bits / 8) + 1 + sizeof(std::uint64_t));
  BitWriter writer(stream_.data());
  for (unsigned c = 0; c < rules.laws.size(); ++c)
    if (rules.laws[c].changes && map_.total(c) > 0) encode_class(rules.laws[c], c, writer);
  const auto size = static_cast<std::ptrdiff_t>(writer.finish());
  out.insert(out.end(), stream_.begin(), stream_.begin() + size);
}

template class ChunkEncoder<std::uint8_t>;
template class ChunkEncoder<std::uint16_t>;
template class ChunkEncoder<std::uint32_t>;
template class ChunkEncoder<std::uint64_t>;

}  // namespace gradwire::delta
