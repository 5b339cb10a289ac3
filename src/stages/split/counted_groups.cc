// Groups of sixteen records in vectors. Where each one's bits lie is a sum of the widths before it,
// and widths are looked up by count.
#include "stages/split/counted_groups.h"

#ifdef GRADWIRE_HAS_AVX2
#include <array>
#include <immintrin.h>

/// Part of the function that calls it, so that vectors stay in registers.
#define GRADWIRE_AVX2_PART GRADWIRE_AVX2 [[gnu::always_inline]] inline

namespace gradwire::split {
namespace {

constexpr std::size_t kGroup = 16;
constexpr std::uint8_t kNowhere = 0xff;  // a shift by so many bits leaves nothing

/// A byte for each count.
using PerCount = std::array<std::uint8_t, kCountAlphabet>;

GRADWIRE_AVX2_PART __m128i load128(const void* src) {
  return _mm_loadu_si128(static_cast<const __m128i*>(src));
}
GRADWIRE_AVX2_PART __m256i zeros_above(__m128i bytes) { return _mm256_cvtepu8_epi32(bytes); }
GRADWIRE_AVX2_PART __m128i upper_half(__m128i bytes) { return _mm_unpackhi_epi64(bytes, bytes); }

/// What a count tells of the field of a record: the open bits, below them the sign.
struct FieldTables {
  FieldTables(const CountCode& code, bool has_sign) noexcept {
    for (unsigned v = 0; v < kCountAlphabet; ++v) {
      const CountCode::Entry& entry = code[v];
      const unsigned width = entry.bits + has_sign;
      widths[v] = static_cast<std::uint8_t>(width);
      gaps[v] = static_cast<std::uint8_t>(32 - width);
      implied[v] = entry.implied != 0 ? entry.bits : kNowhere;
      unsound[v] = !entry.sound;
    }
  }
  PerCount widths;
  PerCount gaps;     ///< above a field in a lane
  PerCount implied;  ///< bits above the one that the count implies
  PerCount unsound;
};

/// Where the fields of a group lie. Four of them have at most 96 bits, so that they are found in 16
/// bytes that begin with the first one's.
struct Places {
  __m128i bytes, turns;     ///< of a field's first bit, within those 16 bytes
  std::uint64_t starts[2];  ///< of the 16 bytes of two quarters each, in the lower and upper half
};

GRADWIRE_AVX2_PART Places place_fields(__m128i widths, __m128i& position) {
  const __m128i pairs = _mm_add_epi8(widths, _mm_slli_epi32(widths, 8));
  const __m128i sums = _mm_add_epi8(pairs, _mm_slli_epi32(pairs, 16));
  const __m128i quarters = _mm_srli_epi32(sums, 24);
  const __m128i halves = _mm_add_epi32(quarters, _mm_slli_si128(quarters, 4));
  const __m128i ends = _mm_add_epi32(halves, _mm_slli_si128(halves, 8));
  const __m128i starts = _mm_add_epi32(position, _mm_sub_epi32(ends, quarters));
  position = _mm_add_epi32(position, _mm_shuffle_epi32(ends, 0xff));

  const __m128i first_of_four = _mm_setr_epi8(0, 0, 0, 0, 4, 4, 4, 4, 8, 8, 8, 8, 12, 12, 12, 12);
  const __m128i seven = _mm_set1_epi8(7);
  const __m128i turned = _mm_and_si128(_mm_shuffle_epi8(starts, first_of_four), seven);
  const __m128i bits = _mm_add_epi8(turned, _mm_sub_epi8(sums, widths));
  const __m128i from = _mm_srli_epi32(starts, 3);
  return {_mm_and_si128(_mm_srli_epi16(bits, 3), _mm_set1_epi8(15)),
          _mm_and_si128(bits, seven),
          {static_cast<std::uint64_t>(_mm_cvtsi128_si64(from)),
           static_cast<std::uint64_t>(_mm_extract_epi64(from, 1))}};
}

/// Eight fields, each from bit 0 of its lane on, with others above them.
GRADWIRE_AVX2_PART __m256i load_fields(const std::uint8_t* src, std::uint64_t starts, __m128i bytes,
                                       __m128i turns) {
  const __m256i window =
      _mm256_inserti128_si256(_mm256_castsi128_si256(load128(src + (starts & UINT32_MAX))),
                              load128(src + (starts >> 32)), 1);
  const __m256i each_four_times = _mm256_setr_epi8(0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3,
                                                   4, 4, 4, 4, 5, 5, 5, 5, 6, 6, 6, 6, 7, 7, 7, 7);
  const __m256i from =
      _mm256_add_epi8(_mm256_shuffle_epi8(_mm256_broadcastsi128_si256(bytes), each_four_times),
                      _mm256_set1_epi32(0x03020100));
  return _mm256_srlv_epi32(_mm256_shuffle_epi8(window, from), zeros_above(turns));
}

/// Puts records together in which a sign, if there is one, is the lowest bit.
template <bool kSigned>
class Joiner {
 public:
  GRADWIRE_AVX2_PART explicit Joiner(unsigned rest)
      : below_(_mm_cvtsi32_si128(static_cast<int>(32 - rest - kSigned))) {}

  GRADWIRE_AVX2_PART __m256i join(__m256i fields, __m128i gaps, __m128i implied) const {
    const __m256i signs = _mm256_and_si256(fields, _mm256_set1_epi32(kSigned));
    const __m256i open = _mm256_sllv_epi32(_mm256_xor_si256(fields, signs), zeros_above(gaps));
    const __m256i last = _mm256_srlv_epi32(_mm256_set1_epi32(INT32_MIN), zeros_above(implied));
    return _mm256_or_si256(_mm256_srl_epi32(_mm256_or_si256(open, last), below_), signs);
  }

 private:
  __m128i below_;  ///< bits of a lane that a record does not have
};

template <typename Word>
GRADWIRE_AVX2_PART void store_records(__m256i first, __m256i second, Word* records) {
  auto* const out = reinterpret_cast<__m256i*>(records);
  if constexpr (sizeof(Word) == 4) {
    _mm256_storeu_si256(out, first);
    _mm256_storeu_si256(out + 1, second);
  } else {
    const __m256i words = _mm256_permute4x64_epi64(_mm256_packus_epi32(first, second), 0xd8);
    if constexpr (sizeof(Word) == 2) return _mm256_storeu_si256(out, words);
    _mm_storeu_si128(
        reinterpret_cast<__m128i*>(records),
        _mm_packus_epi16(_mm256_castsi256_si128(words), _mm256_extracti128_si256(words, 1)));
  }
}

template <bool kSigned, typename Word>
GRADWIRE_AVX2 std::size_t unpack(SlackBitReader& in, const std::uint8_t* counts, std::size_t n,
                                 const CountCode& code, Word* records, bool& sound) noexcept {
  constexpr std::size_t kRead = (7 + 12 * 24) / 8 + 16;  // bytes of a group's windows at most
  const ByteSpan ahead = in.rest();
  const FieldTables tables(code, kSigned);
  const __m128i widths = load128(tables.widths.data()), gaps = load128(tables.gaps.data());
  const __m128i implied = load128(tables.implied.data()), wrong = load128(tables.unsound.data());
  const Joiner<kSigned> joiner(code.shape().rest);
  __m128i unsound = _mm_setzero_si128();
  const unsigned begin = in.turn();
  __m128i position = _mm_set1_epi32(static_cast<int>(begin));
  unsigned at = begin;
  std::size_t i = 0;
  for (; i + kGroup <= n && at / 8 + kRead <= ahead.size() + kBitSlack; i += kGroup) {
    const __m128i count = _mm_and_si128(load128(counts + i), _mm_set1_epi8(kCountAlphabet - 1));
    const Places places = place_fields(_mm_shuffle_epi8(widths, count), position);
    at = static_cast<unsigned>(_mm_cvtsi128_si32(position));
    unsound = _mm_or_si128(unsound, _mm_shuffle_epi8(wrong, count));
    const __m128i gap = _mm_shuffle_epi8(gaps, count), last = _mm_shuffle_epi8(implied, count);
    const __m256i first = load_fields(ahead.data(), places.starts[0], places.bytes, places.turns);
    const __m256i second = load_fields(ahead.data(), places.starts[1], upper_half(places.bytes),
                                       upper_half(places.turns));
    store_records(joiner.join(first, gap, last),
                  joiner.join(second, upper_half(gap), upper_half(last)), records + i);
  }
  in.skip(at - begin);
  sound &= _mm_testz_si128(unsound, unsound) != 0;
  return i;
}

}  // namespace

template <typename Word>
std::size_t unpack_groups(SlackBitReader& in, const std::uint8_t* counts, std::size_t n,
                          const CountCode& code, bool has_sign, Word* records,
                          bool& sound) noexcept {
  if (simd::target() != simd::Target::avx2) return 0;
  return has_sign ? unpack<true>(in, counts, n, code, records, sound)
                  : unpack<false>(in, counts, n, code, records, sound);
}

#define GRADWIRE_GROUPS(Word)                                                           \
  template std::size_t unpack_groups(SlackBitReader&, const std::uint8_t*, std::size_t, \
                                     const CountCode&, bool, Word*, bool&) noexcept;

GRADWIRE_GROUPS(std::uint8_t)
GRADWIRE_GROUPS(std::uint16_t)
GRADWIRE_GROUPS(std::uint32_t)
#undef GRADWIRE_GROUPS

}  // namespace gradwire::split
#endif
