// Packs records by their count of significant bits, straight from the elements' words.
#include <array>

#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "stages/split/records.h"
#include "stages/split/words.h"

#ifdef GRADWIRE_HAS_AVX2
#include <immintrin.h>
#endif

namespace gradwire::split {
namespace {

template <typename Word>
std::size_t pack_each(std::span<const Word> words, CountedCut cut, std::uint8_t* counts,
                      BitWriter out) noexcept {
  const CountCode code(cut.shape);
  const unsigned sign_bits = cut.has_sign ? 1 : 0;
  const auto mask = low_mask<std::uint64_t>(cut.shape.rest);
  for (const std::uint64_t word : words) {
    const std::uint64_t g = word >> cut.dropped & mask;
    const unsigned count = code.count(g);
    *counts++ = static_cast<std::uint8_t>(count);
    const std::uint64_t sign = word >> (8 * sizeof(Word) - 1) & sign_bits;
    out.put(g >> code[count].shift << sign_bits | sign,
            cut.skips_zeros && word == 0 ? 0 : code[count].bits + sign_bits);
  }
  return out.finish();
}

#ifdef GRADWIRE_HAS_AVX2

/// Takes words apart in batches. Their counts and widths are worked on as bytes, and their fields
/// are joined in twos, or in fours where all of those fit.
template <typename Word, bool kSigned>
class BatchPacker {
 public:
  static constexpr std::size_t kWords = 256;

  GRADWIRE_AVX2 explicit BatchPacker(CountedCut cut)
      : record_(splat32(low_mask<std::uint32_t>(cut.shape.rest) << cut.dropped)),
        end_(splat32(1U << (cut.shape.rest + cut.dropped))),
        keeps_zeros_(splat32(cut.skips_zeros ? 0 : 1)),
        shortest_(splat8(kFloatBias + cut.dropped + cut.shape.rest - cut.shape.lo)) {
    const CountCode code(cut.shape);
    std::array<std::uint8_t, kCountAlphabet> widths{};
    std::array<std::uint8_t, kCountAlphabet> shifts{};
    for (unsigned v = 0; v < kCountAlphabet; ++v) {
      widths[v] = static_cast<std::uint8_t>(code[v].bits + (kSigned ? 1 : 0));
      shifts[v] = static_cast<std::uint8_t>(code[v].shift + cut.dropped);
    }
    width_table_ = _mm256_broadcastsi128_si256(take_half(widths.data()));
    shift_table_ = _mm256_broadcastsi128_si256(take_half(shifts.data()));
  }

  GRADWIRE_AVX2 void pack(const Word* words, std::uint8_t* counts, BitWriter& out) {
    __m256i widest = _mm256_setzero_si256();
    for (std::size_t at = 0; at < kWords; at += 32) {
      const __m256i twos = count(words, at, counts);
      put(&widths_[at / 2], twos);
      widest = _mm256_max_epi32(widest, _mm256_madd_epi16(twos, _mm256_set1_epi16(1)));
    }
    const __m256i overflows = _mm256_cmpgt_epi32(widest, splat32(kMaxFieldBits));
    if (_mm256_testz_si256(overflows, overflows) == 0) {
      for (std::size_t at = 0; at < kWords; at += 8) put(&fields_[at / 2], join_twos(words, at));
      return write<kWords / 2>(out);
    }
    for (std::size_t at = 0; at < kWords; at += 16) put(&fields_[at / 4], join_fours(words, at));
    for (std::size_t at = 0; at < kWords; at += 64) {
      const __m256i fours = _mm256_packus_epi32(widths_of_fours(at), widths_of_fours(at + 32));
      put(&widths_[at / 4], _mm256_permute4x64_epi64(fours, 0xD8));
    }
    write<kWords / 4>(out);
  }

 private:
  static constexpr unsigned kFloatBias = 127;
  static constexpr unsigned kMaxFieldBits = 56;  ///< BitWriter takes so many at once.

  template <std::size_t kFields>
  void write(BitWriter& out) const {
    for (std::size_t first = 0; first < kFields; first += 8) {
      GRADWIRE_UNROLL
      for (std::size_t k = 0; k < 8; ++k) out.put(fields_[first + k], widths_[first + k]);
    }
  }

  GRADWIRE_AVX2 static __m256i splat8(unsigned byte) {
    return _mm256_set1_epi8(static_cast<char>(byte));
  }
  GRADWIRE_AVX2 static __m256i splat32(std::uint32_t word) {
    return _mm256_set1_epi32(static_cast<int>(word));
  }
  GRADWIRE_AVX2 static void put(void* to, __m256i lanes) {
    _mm256_storeu_si256(static_cast<__m256i*>(to), lanes);
  }
  GRADWIRE_AVX2 static __m128i take_half(const void* from) {
    return _mm_loadu_si128(static_cast<const __m128i*>(from));
  }
  GRADWIRE_AVX2 static __m256i widen(const std::uint8_t* bytes) {
    return _mm256_cvtepu8_epi32(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(bytes)));
  }
  /// Loads eight words, with the sign in the top bit of each lane.
  GRADWIRE_AVX2 static __m256i take(const Word* words) {
    if constexpr (sizeof(Word) == 2) return _mm256_cvtepi16_epi32(take_half(words));
    return _mm256_loadu_si256(reinterpret_cast<const __m256i*>(words));
  }

  /// Returns the exponent that each record's lowest set bit has as a float, or 0 to skip the word.
  GRADWIRE_AVX2 __m256i lowest_bits(const Word* words) const {
    const __m256i some = take(words);
    const __m256i ended = (some & record_) | _mm256_sign_epi32(end_, some | keeps_zeros_);
    const __m256i lowest = ended & _mm256_sub_epi32(_mm256_setzero_si256(), ended);
    return _mm256_srli_epi32(_mm256_castps_si256(_mm256_cvtepi32_ps(lowest)), 23);
  }

  /// Counts 32 words from `at` on, and returns the widths of their fields in twos.
  GRADWIRE_AVX2 __m256i count(const Word* words, std::size_t at, std::uint8_t* counts) {
    words += at;
    const __m256i lowest = _mm256_permutevar8x32_epi32(
        _mm256_packus_epi16(_mm256_packus_epi32(lowest_bits(words), lowest_bits(words + 8)),
                            _mm256_packus_epi32(lowest_bits(words + 16), lowest_bits(words + 24))),
        _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
    const __m256i skipped = _mm256_cmpeq_epi8(lowest, _mm256_setzero_si256());
    const __m256i v = _mm256_andnot_si256(
        skipped, _mm256_min_epu8(_mm256_subs_epu8(shortest_, lowest), splat8(kCountAlphabet - 1)));
    const __m256i widths = _mm256_shuffle_epi8(width_table_, v | skipped);
    const __m256i twos = _mm256_maddubs_epi16(widths, splat8(1));
    put(counts + at, v);
    put(&shifts_[at], _mm256_shuffle_epi8(shift_table_, v));
    put(&first_widths_[at / 2], widths & _mm256_set1_epi16(0xFF));
    return twos;
  }

  /// Returns them in fours, from those in twos in widths_.
  GRADWIRE_AVX2 __m256i widths_of_fours(std::size_t at) const {
    const auto* const twos = reinterpret_cast<const __m256i*>(&widths_[at / 2]);
    return _mm256_madd_epi16(_mm256_load_si256(twos), _mm256_set1_epi16(1));
  }

  /// Joins the fields of eight words from `at` on.
  GRADWIRE_AVX2 __m256i join_twos(const Word* words, std::size_t at) const {
    const __m256i some = take(words + at);
    __m256i fields = _mm256_srlv_epi32(some & record_, widen(&shifts_[at]));
    if constexpr (kSigned) fields = _mm256_add_epi32(fields, fields) | _mm256_srli_epi32(some, 31);
    const __m256i widths = _mm256_cvtepu16_epi64(
        _mm_loadl_epi64(reinterpret_cast<const __m128i*>(&first_widths_[at / 2])));
    return _mm256_blend_epi32(fields, _mm256_setzero_si256(), 0xAA) |
           _mm256_sllv_epi64(_mm256_srli_epi64(fields, 32), widths);
  }

  /// Joins those of sixteen.
  GRADWIRE_AVX2 __m256i join_fours(const Word* words, std::size_t at) const {
    const __m256i a = join_twos(words, at);
    const __m256i b = join_twos(words, at + 8);
    const __m256i widths =
        _mm256_cvtepu32_epi64(take_half(&widths_[at / 2]) & _mm_set1_epi32(0xFFFF));
    return _mm256_permute4x64_epi64(_mm256_unpacklo_epi64(a, b), 0xD8) |
           _mm256_sllv_epi64(_mm256_permute4x64_epi64(_mm256_unpackhi_epi64(a, b), 0xD8), widths);
  }

  __m256i record_, end_, keeps_zeros_;
  __m256i shortest_;  ///< This is what lowest_bits() gives for the longest record of count 0.
  __m256i width_table_{}, shift_table_{};
  alignas(32) std::array<std::uint8_t, kWords> shifts_{};
  /// This has the width of the first word of each two.
  alignas(32) std::array<std::uint16_t, kWords / 2> first_widths_{};
  alignas(32) std::array<std::uint16_t, kWords / 2> widths_{};
  alignas(32) std::array<std::uint64_t, kWords / 2> fields_{};
};

template <typename Word, bool kSigned>
GRADWIRE_AVX2 GRADWIRE_FLATTEN std::size_t pack_batches(std::span<const Word> words, CountedCut cut,
                                                        std::uint8_t* counts,
                                                        std::uint8_t* dst) noexcept {
  using Packer = BatchPacker<Word, kSigned>;
  Packer packer(cut);
  BitWriter out(dst);
  std::size_t at = 0;
  for (; at + Packer::kWords <= words.size(); at += Packer::kWords)
    packer.pack(&words[at], counts + at, out);
  return pack_each(words.subspan(at), cut, counts + at, out);
}

#endif

}  // namespace

template <typename Word>
std::size_t pack_counted(std::span<const Word> words, CountedCut cut, std::uint8_t* counts,
                         std::uint8_t* dst) noexcept {
#ifdef GRADWIRE_HAS_AVX2
  if (simd::target() == simd::Target::avx2) {
    return cut.has_sign ? pack_batches<Word, true>(words, cut, counts, dst)
                        : pack_batches<Word, false>(words, cut, counts, dst);
  }
#endif
  return pack_each(words, cut, counts, BitWriter(dst));
}

template std::size_t pack_counted(std::span<const std::uint16_t>, CountedCut, std::uint8_t*,
                                  std::uint8_t*) noexcept;
template std::size_t pack_counted(std::span<const std::uint32_t>, CountedCut, std::uint8_t*,
                                  std::uint8_t*) noexcept;

}  // namespace gradwire::split
