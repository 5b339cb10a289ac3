#include "stages/delta/class_counts.h"

#include "base/simd/unroll.h"

namespace gradwire::delta {
namespace {

using Counts [[gnu::vector_size(kMaxClasses)]] = std::uint8_t;  ///< a byte a class

/// One of each of two classes, c | d << 4.
alignas(16) constexpr auto kPairs = [] {
  std::array<std::array<std::uint8_t, kMaxClasses>, 256> pairs{};
  for (unsigned pair = 0; pair < 256; ++pair)
    for (const unsigned c : {pair & 15, pair >> 4}) ++pairs[pair][c];
  return pairs;
}();

/// Pairs of neighbours are looked up at their places in the table, so the number of classes does
/// not matter. Loads are what bounds this, so four places are loaded together.
Counts count_block(const std::uint16_t* offsets) noexcept {
  const auto pair = [](std::uint64_t offset) {
    Counts counts;
    std::memcpy(&counts, kPairs[0].data() + (offset & UINT16_MAX), sizeof counts);
    return counts;
  };
  Counts even{}, odd{};
  GRADWIRE_UNROLL
  for (unsigned k = 0; k < kBlock / 2; k += 4) {
    std::uint64_t four;
    std::memcpy(&four, offsets + k, sizeof four);
    even += pair(four);
    odd += pair(four >> 16);
    even += pair(four >> 32);
    odd += pair(four >> 48);
  }
  return even + odd;
}

void find_pairs(const std::uint8_t* classes, std::uint16_t* offsets) noexcept {
  for (std::size_t i = 0; i < kStrip * kBlock / 2; ++i) {
    const auto two = load<std::uint16_t>(classes + 2 * i);
    offsets[i] = static_cast<std::uint16_t>((two | two << 4) & 0xff0);
  }
}

}  // namespace

void Counter::count(const std::uint8_t* classes, std::uint16_t* before,
                    ClassCounts& passed) noexcept {
  using Sums [[gnu::vector_size(sizeof(ClassCounts))]] = std::uint16_t;
  Sums sums;
  std::memcpy(&sums, &passed, sizeof sums);
  std::uint16_t pairs[kStrip * kBlock / 2];
  find_pairs(classes, pairs);
  ClassCounts by_block[kStrip];
  for (std::size_t b = 0; b < kStrip; ++b) {
    std::memcpy(&by_block[b], &sums, sizeof sums);
    sums += __builtin_convertvector(count_block(pairs + b * kBlock / 2), Sums);
  }
  std::memcpy(&passed, &sums, sizeof sums);
  for (unsigned c = 0; c < kMaxClasses; ++c)
    for (std::size_t b = 0; b < kStrip; ++b) before[c * kClassStride + b] = by_block[b][c];
}

#ifdef GRADWIRE_HAS_AVX2
namespace {

// A word has a bit for each element of a block, or a number for each of four blocks.
using Words [[gnu::vector_size(32)]] = std::uint64_t;
using Numbers [[gnu::vector_size(32)]] = std::uint16_t;

constexpr unsigned kFour = 4;  ///< words of a vector, numbers of a word; values of two bits

/// Of blocks k, k + 4, k + 8 and k + 12: elements by the upper, and by the lower, two bits of their
/// classes.
struct Masks {
  Words upper[kFour], lower[kFour];
};

GRADWIRE_AVX2 inline Words load_words(const void* from) noexcept {
  Words words;
  std::memcpy(&words, from, sizeof words);
  return words;
}

/// By the value of two bits.
GRADWIRE_AVX2 inline void find_masks(Words low, Words high, Words* masks) noexcept {
  masks[0] = ~(low | high);
  masks[1] = low & ~high;
  masks[2] = high & ~low;
  masks[3] = low & high;
}

GRADWIRE_AVX2 inline void find_masks(const std::uint8_t* classes, Masks* masks) noexcept {
  std::uint32_t bits[kFour][kStrip][2];  // a half of a block each
  for (std::size_t b = 0; b < kStrip; ++b) {
    for (std::size_t half = 0; half < 2; ++half) {
      Words some = load_words(classes + b * kBlock + half * sizeof(Words)) << 4;
      for (unsigned bit = kFour; bit-- > 0; some <<= 1)
        bits[bit][b % kFour * kFour + b / kFour][half] =
            static_cast<std::uint32_t>(_mm256_movemask_epi8(reinterpret_cast<__m256i>(some)));
    }
  }
  for (unsigned k = 0; k < kFour; ++k) {
    const std::size_t at = k * kFour;
    find_masks(load_words(bits[0][at]), load_words(bits[1][at]), masks[k].lower);
    find_masks(load_words(bits[2][at]), load_words(bits[3][at]), masks[k].upper);
  }
}

/// The bits that are set in the low half of each byte.
GRADWIRE_AVX2 inline __m256i count_low_bits(Words words) noexcept {
  const __m256i counts =
      _mm256_broadcastsi128_si256(_mm_setr_epi8(0, 1, 1, 2, 1, 2, 2, 3, 1, 2, 2, 3, 2, 3, 3, 4));
  const __m256i half = _mm256_set1_epi8(15);
  return _mm256_shuffle_epi8(counts, _mm256_and_si256(reinterpret_cast<__m256i>(words), half));
}

/// The bits that are set in each word.
GRADWIRE_AVX2 inline Words count_bits(Words words) noexcept {
  const __m256i by_byte = _mm256_add_epi8(count_low_bits(words), count_low_bits(words >> 4));
  return reinterpret_cast<Words>(_mm256_sad_epu8(by_byte, _mm256_setzero_si256()));
}

GRADWIRE_AVX2 inline Words add(Words a, Words b) noexcept {
  return reinterpret_cast<Words>(reinterpret_cast<Numbers>(a) + reinterpret_cast<Numbers>(b));
}

/// Moves each word up by one place, and a zero into the first.
GRADWIRE_AVX2 inline Words shift_up(Words words) noexcept {
  const __m256i moved = _mm256_permute4x64_epi64(reinterpret_cast<__m256i>(words), 0b10'01'00'00);
  return reinterpret_cast<Words>(_mm256_blend_epi32(moved, _mm256_setzero_si256(), 0b11));
}

/// The sum of the words before each one.
GRADWIRE_AVX2 inline Words sum_before(Words words) noexcept {
  const Words one_before = shift_up(words), two_before = shift_up(one_before);
  return one_before + two_before + shift_up(two_before);
}

/// The c-th number of each word in the place of all four.
GRADWIRE_AVX2 inline Words repeat(Words words, unsigned c) noexcept {
  const Words first{0x0100010001000100, 0x0908090809080908, 0x0100010001000100, 0x0908090809080908};
  const Words places = first + c * 0x0202020202020202;
  return reinterpret_cast<Words>(
      _mm256_shuffle_epi8(reinterpret_cast<__m256i>(words), reinterpret_cast<__m256i>(places)));
}

/// What is before each block, of four classes, whose counts are given by block.
GRADWIRE_AVX2 inline void sum_up(const Words* counts, std::uint16_t* before,
                                 std::uint16_t* passed) noexcept {
  Words sums[kFour], totals{};  // of each word: up to each block; of its blocks, by class
  for (unsigned c = 0; c < kFour; ++c) {
    sums[c] = counts[c] + (counts[c] << 16);
    sums[c] += sums[c] << 32;
    totals |= sums[c] >> 48 << 16 * c;
  }
  std::uint64_t start;
  std::memcpy(&start, passed, sizeof start);
  const Words ahead = add(sum_before(totals), Words{} + start);
  const std::uint64_t end = add(ahead, totals)[kFour - 1];
  std::memcpy(passed, &end, sizeof end);
  for (unsigned c = 0; c < kFour; ++c) {
    const Words all = add(sums[c] - counts[c], repeat(ahead, c));
    std::memcpy(before + c * kClassStride, &all, sizeof all);
  }
}

}  // namespace

GRADWIRE_AVX2 [[gnu::flatten]] void FastCounter::count(const std::uint8_t* classes,
                                                       std::uint16_t* before,
                                                       ClassCounts& passed) noexcept {
  Masks masks[kFour];
  find_masks(classes, masks);
  for (unsigned upper = 0; upper < kFour; ++upper) {
    Words counts[kFour]{};
    GRADWIRE_UNROLL
    for (unsigned k = kFour; k-- > 0;) {
      GRADWIRE_UNROLL
      for (unsigned lower = 0; lower < kFour; ++lower)
        counts[lower] =
            counts[lower] << 16 | count_bits(masks[k].upper[upper] & masks[k].lower[lower]);
    }
    sum_up(counts, before + upper * kFour * kClassStride, passed.data() + upper * kFour);
  }
}

#endif

}  // namespace gradwire::delta
