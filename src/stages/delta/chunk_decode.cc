#include <algorithm>
#include <bit>

#include "base/simd/compact.h"
#include "stages/delta/chunk.h"
#include "stages/delta/places.h"
#include "stages/delta/rest.h"
#include "stages/delta/runs.h"

namespace gradwire::delta {
namespace {

template <typename Word>
void add_steps(std::span<const std::uint16_t> places, const Word* steps, bool is_signed_magnitude,
               Word* elements) noexcept {
  for (const std::uint16_t place : places) {
    Word& element = elements[place];
    const auto order = static_cast<Word>(ordered(element, is_signed_magnitude) + *steps++);
    element = ordered(order, is_signed_magnitude);
  }
}

/// Sizes become steps. Up to kStepSlack others behind them do, too.
template <typename Word>
void read_signs(BitReader in, Word* steps, std::uint32_t count) noexcept {
  // Each lane gets the byte or the word that has its sign, and tests its own bit of that.
  constexpr unsigned kLanes = sizeof(Word) == 1 ? 16 : 32 / sizeof(Word);
  using Words [[gnu::vector_size(kLanes * sizeof(Word))]] = Word;
  using Halves [[gnu::vector_size(16)]] = std::uint64_t;
  Words bits;
  for (unsigned i = 0; i < kLanes; ++i)
    bits[i] = static_cast<Word>(Word{1} << i % (8 * sizeof(Word)));
  constexpr unsigned kAtOnce = 48;
  for (std::uint32_t first = 0; first < count; first += kAtOnce) {
    std::uint64_t all = in.get(std::min(count - first, kAtOnce));
    GRADWIRE_UNROLL
    for (unsigned k = 0; k < kAtOnce; k += kLanes, all >>= kLanes) {
      Words signs = Words{} + static_cast<Word>(all), some;
      if constexpr (sizeof(Word) == 1)
        signs = reinterpret_cast<Words>(Halves{all & 255, all >> 8 & 255} * 0x0101010101010101);
      std::memcpy(&some, steps + first + k, sizeof some);
      some = (signs & bits) == bits ? -some : some;
      std::memcpy(steps + first + k, &some, sizeof some);
    }
  }
}

template <typename Word>
bool any_below(std::span<Word> sizes, Word least) noexcept {
  Word smallest = least;
  for (const Word size : sizes) smallest = std::min(smallest, size);
  return smallest < least;
}

/// Whether each size, none of which is 0, is that of a step with its sign.
template <typename Word>
bool are_steps(BitReader signs, const Word* sizes, std::uint32_t count) noexcept {
  for (; count > 0; sizes += kBlock, signs.skip(kBlock)) {
    const std::size_t n = std::min<std::size_t>(count, kBlock);
    count -= static_cast<std::uint32_t>(n);
    Word any = 0;
    for (std::size_t k = 0; k < kBlock; ++k) any |= sizes[k];
    BitReader in = signs;
    for (std::size_t k = 0; k < n && any >= kSign<Word>; ++k)
      if (!is_step(Step<Word>{sizes[k], in.get(1) != 0})) return false;
  }
  return true;
}

/// Puts steps that are sorted by class in the order of their elements, and then adds them.
template <typename Word>
void add_sorted_steps(const ClassMap<Word>& map, const Word* sorted, bool is_signed_magnitude,
                      Word* steps, std::span<Word> elements) noexcept {
  map.visit_sorted(elements.size(), [=](std::size_t i, std::size_t at) { steps[i] = sorted[at]; });
  for (std::size_t i = 0; i < elements.size(); ++i) {
    const auto order = static_cast<Word>(ordered(elements[i], is_signed_magnitude) + steps[i]);
    elements[i] = ordered(order, is_signed_magnitude);
  }
}

}  // namespace

/// Reads what follows the first question. It may write kStepSlack other steps behind these.
template <typename Word>
bool ChunkDecoder<Word>::read_steps(const Law& law, BitReader& in, std::uint32_t count,
                                    Word* steps) {
  if (count == 0) return true;
  std::uint32_t asked = count;
  unsigned depth = 0;
  while (depth < law.depth && asked > 0) {
    ++depth;
    if (!flags_.read(in, asked, law.codes[depth], answers_[depth])) return false;
    asked = static_cast<std::uint32_t>(answers_[depth].count());
  }
  BitReader signs = in;
  in.skip(count);
  // The sizes behind each question are spread among those that it has settled, from the last on.
  const auto sizes_behind = [&](unsigned j) {
    return j == 0 ? steps : grown(scratch_[j % 2], answers_[j].count());
  };
  const std::span<Word> largest(sizes_behind(depth), asked);
  const auto least = static_cast<Word>(depth + 1);
  std::uint64_t bound = 0;
  if (law.rest_bits == kNoRest) {
    std::ranges::fill(largest, least);
  } else {
    bound = read_rests(in, law.rest_bits, least, largest);
  }
  // A size that has wrapped around is too large, although it looks small.
  if (in.overrun() || bound >> 1 >= kSign<Word>) return false;
  const bool may_be_too_large = bound >= static_cast<Word>(kSign<Word> - least);
  if (may_be_too_large && simd::dispatch([&] { return any_below(largest, least); })) return false;
  for (unsigned j = depth; j > 0; --j)
    spread(sizes_behind(j), answers_[j], static_cast<Word>(j), sizes_behind(j - 1));
  return simd::dispatch([&] {
    if (may_be_too_large && !are_steps(signs, steps, count)) return false;
    read_signs(signs, steps, count);
    return true;
  });
}

template <typename Word>
bool ChunkDecoder<Word>::read_sparse(const Law& law, BitReader& in, unsigned c) {
  if (!law.changes) return true;
  const auto count = read_runs(in, map_.total(c), law.codes[0], changes_.ranks(c));
  if (!count) return false;
  changes_.set_count(c, *count);
  return read_steps(law, in, *count, changes_.steps(c));
}

template <typename Word>
bool ChunkDecoder<Word>::read_dense(const Law& law, BitReader& in, unsigned c) {
  if (!law.changes) {
    std::fill_n(changes_.steps(c), map_.total(c), Word{0});
    return true;
  }
  Bitmap& moved = answers_[0];
  if (!flags_.read(in, map_.total(c), law.codes[0], moved)) return false;
  changes_.set_count(c, static_cast<std::uint32_t>(moved.count()));
  Word* const steps = grown(scratch_[2], moved.count());
  if (!read_steps(law, in, changes_.count(c), steps)) return false;
  spread(steps, moved, Word{0}, changes_.steps(c));
  return true;
}

template <typename Word>
std::optional<std::uint32_t> ChunkDecoder<Word>::apply(const Rules& rules, ByteSpan bits,
                                                       std::span<Word> elements) {
  map_.build(elements, rules.classes);
  changes_.start(map_);
  // A change takes some six bits, so this is about every eighth element.
  const bool is_dense = 10 * bits.size() > elements.size();
  BitReader in(bits);
  for (unsigned c = 0; c < rules.laws.size(); ++c) {
    if (map_.total(c) == 0) continue;
    const Law& law = rules.laws[c];
    if (!(is_dense ? read_dense(law, in, c) : read_sparse(law, in, c))) return std::nullopt;
  }
  if (!in.at_exact_end()) return std::nullopt;
  if (is_dense) {
    change_dense(elements, rules.is_signed_magnitude);
  } else {
    change_sparse(elements, rules.is_signed_magnitude);
  }
  return changes_.total();
}

template <typename Word>
void ChunkDecoder<Word>::change_dense(std::span<Word> elements, bool is_signed_magnitude) noexcept {
  Word* const steps = grown(scratch_[0], elements.size());
  simd::dispatch(
      [&] { add_sorted_steps(map_, changes_.steps(0), is_signed_magnitude, steps, elements); });
}

/// Region by region, as one stays in the cache for all classes.
template <typename Word>
void ChunkDecoder<Word>::change_sparse(std::span<Word> elements,
                                       bool is_signed_magnitude) noexcept {
  std::array<std::size_t, kMaxClasses> done{};
  for (std::size_t region = 0; region * kBlock < elements.size(); region += kRegion) {
    for (unsigned c = 0; c < kMaxClasses; ++c) {
      const std::size_t left = changes_.count(c) - done[c];
      if (left == 0) continue;
      std::uint16_t* const places = changes_.ranks(c) + done[c];
      const std::size_t n = find_places(map_, c, region, {places, left});
      add_steps({places, n}, changes_.steps(c) + done[c], is_signed_magnitude, elements.data());
      done[c] += n;
    }
  }
}

template class ChunkDecoder<std::uint8_t>;
template class ChunkDecoder<std::uint16_t>;
template class ChunkDecoder<std::uint32_t>;
template class ChunkDecoder<std::uint64_t>;

}  // namespace gradwire::delta
