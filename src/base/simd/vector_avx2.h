// The AVX2 implementation of base/simd/vector.h.
#pragma once

#include <array>
#include <bit>
#include <immintrin.h>

#include "base/simd/simd.h"

#define GRADWIRE_VECTOR GRADWIRE_AVX2

namespace gradwire::vec {

struct Vec {
  __m256i v;
};
/// Two byte planes of 32 elements.
struct Pair {
  Vec low, high;
};

GRADWIRE_VECTOR inline Vec load(const std::uint8_t* p) {
  return {_mm256_loadu_si256(reinterpret_cast<const __m256i*>(p))};
}
GRADWIRE_VECTOR inline void store(std::uint8_t* p, Vec a) {
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(p), a.v);
}
GRADWIRE_VECTOR inline Vec splat(std::uint8_t byte) {
  return {_mm256_set1_epi8(static_cast<char>(byte))};
}
GRADWIRE_VECTOR inline Vec splat32(std::uint32_t word) {
  return {_mm256_set1_epi32(static_cast<int>(word))};
}
GRADWIRE_VECTOR inline Vec operator&(Vec a, Vec b) { return {_mm256_and_si256(a.v, b.v)}; }
GRADWIRE_VECTOR inline Vec operator|(Vec a, Vec b) { return {_mm256_or_si256(a.v, b.v)}; }
GRADWIRE_VECTOR inline Vec operator^(Vec a, Vec b) { return {_mm256_xor_si256(a.v, b.v)}; }
GRADWIRE_VECTOR inline Vec operator+(Vec a, Vec b) { return {_mm256_add_epi8(a.v, b.v)}; }
GRADWIRE_VECTOR inline Vec operator-(Vec a, Vec b) { return {_mm256_sub_epi8(a.v, b.v)}; }
/// a & ~b.
GRADWIRE_VECTOR inline Vec without(Vec a, Vec b) { return {_mm256_andnot_si256(b.v, a.v)}; }
GRADWIRE_VECTOR inline Vec equal(Vec a, Vec b) { return {_mm256_cmpeq_epi8(a.v, b.v)}; }
/// A mask of the bytes whose top bit is set.
GRADWIRE_VECTOR inline Vec negative(Vec a) {
  return {_mm256_cmpgt_epi8(_mm256_setzero_si256(), a.v)};
}
/// (a + b + 1) >> 1 without overflow.
GRADWIRE_VECTOR inline Vec average(Vec a, Vec b) { return {_mm256_avg_epu8(a.v, b.v)}; }
GRADWIRE_VECTOR inline Vec select(Vec mask, Vec yes, Vec no) {
  return {_mm256_blendv_epi8(no.v, yes.v, mask.v)};
}
GRADWIRE_VECTOR inline bool any(Vec a) { return _mm256_testz_si256(a.v, a.v) == 0; }

/// The bits shifted into a byte are unspecified: mask them off.
GRADWIRE_VECTOR inline Vec shift_left(Vec a, int bits) { return {_mm256_slli_epi16(a.v, bits)}; }
GRADWIRE_VECTOR inline Vec shift_right(Vec a, int bits) { return {_mm256_srli_epi16(a.v, bits)}; }

/// table[index] within each half; indices are below 16.
GRADWIRE_VECTOR inline Vec lookup(Vec table, Vec index) {
  return {_mm256_shuffle_epi8(table.v, index.v)};
}

GRADWIRE_VECTOR inline std::uint32_t to_bits(Vec mask) {
  return static_cast<std::uint32_t>(_mm256_movemask_epi8(mask.v));
}
GRADWIRE_VECTOR inline Vec to_mask(std::uint32_t bits) {
  constexpr std::int64_t kOnes = 0x0101010101010101;
  const Vec bit{_mm256_set1_epi64x(static_cast<std::int64_t>(0x8040201008040201))};
  return equal(lookup(splat32(bits), {_mm256_setr_epi64x(0, kOnes, 2 * kOnes, 3 * kOnes)}) & bit,
               bit);
}

/// The exclusive prefix sum of each half.
GRADWIRE_VECTOR inline Vec prefix_sum(Vec a) {
  a = {_mm256_slli_si256(a.v, 1)};
  a = a + Vec{_mm256_slli_si256(a.v, 1)};
  a = a + Vec{_mm256_slli_si256(a.v, 2)};
  a = a + Vec{_mm256_slli_si256(a.v, 4)};
  return a + Vec{_mm256_slli_si256(a.v, 8)};
}

/// The inclusive prefix sum of all 32 bytes.
GRADWIRE_VECTOR inline Vec running_sums(Vec a) {
  a = a + Vec{_mm256_slli_si256(a.v, 1)};
  a = a + Vec{_mm256_slli_si256(a.v, 2)};
  a = a + Vec{_mm256_slli_si256(a.v, 4)};
  a = a + Vec{_mm256_slli_si256(a.v, 8)};
  const __m256i ends = lookup(a, splat(15)).v;
  return a + Vec{_mm256_permute2x128_si256(ends, ends, 0x08)};
}
GRADWIRE_VECTOR inline Vec splat_last(Vec a) {
  return lookup({_mm256_permute2x128_si256(a.v, a.v, 0x11)}, splat(15));
}

GRADWIRE_VECTOR inline Vec load_halves(const std::uint8_t* first, const std::uint8_t* second) {
  return {
      _mm256_loadu2_m128i(reinterpret_cast<const __m128i*>(second),
                          reinterpret_cast<const __m128i*>(first)),
  };
}

/// Loads each half from `from`, which then advances by the number of set bytes in that half.
GRADWIRE_VECTOR inline Vec consume(const std::uint8_t*& from, Vec mask) {
  const std::uint32_t bits = to_bits(mask);
  const Vec halves = load_halves(from, from + _mm_popcnt_u64(bits << 16U));
  from += _mm_popcnt_u64(bits);
  return halves;
}

/// dst[i] = src[order[i]] for 8 bytes. `order` has 16 readable bytes.
GRADWIRE_VECTOR inline void shuffle8(const std::uint8_t* src, const std::uint8_t* order,
                                     std::uint8_t* dst) {
  _mm_storel_epi64(reinterpret_cast<__m128i*>(dst),
                   _mm_shuffle_epi8(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(src)),
                                    _mm_loadu_si128(reinterpret_cast<const __m128i*>(order))));
}

/// Adds the bytes of `a` to partial sums, which start as zero and are read by total().
GRADWIRE_VECTOR inline Vec accumulate(Vec sums, Vec a) {
  return {_mm256_add_epi64(sums.v, _mm256_sad_epu8(a.v, _mm256_setzero_si256()))};
}
GRADWIRE_VECTOR inline std::uint32_t total(Vec sums) {
  const __m128i two =
      _mm_add_epi64(_mm256_castsi256_si128(sums.v), _mm256_extracti128_si256(sums.v, 1));
  return static_cast<std::uint32_t>(
      _mm_cvtsi128_si32(_mm_add_epi64(two, _mm_unpackhi_epi64(two, two))));
}

/// Shuffles both vectors by `order`, then separates the first and last 8 bytes of their halves.
GRADWIRE_VECTOR inline Pair unzip(Vec a, Vec b, __m128i order) {
  const Vec both{_mm256_broadcastsi128_si256(order)};
  a = lookup(a, both);
  b = lookup(b, both);
  return {.low = {_mm256_unpacklo_epi64(a.v, b.v)}, .high = {_mm256_unpackhi_epi64(a.v, b.v)}};
}

/// The byte planes of 32 elements of 16 bits.
GRADWIRE_VECTOR inline Pair load_planes(const std::uint8_t* p) {
  return unzip(load_halves(p, p + 32), load_halves(p + 16, p + 48),
               _mm_setr_epi8(0, 2, 4, 6, 8, 10, 12, 14, 1, 3, 5, 7, 9, 11, 13, 15));
}
GRADWIRE_VECTOR inline void store_planes(std::uint8_t* p, Pair planes) {
  const __m256i a = _mm256_unpacklo_epi8(planes.low.v, planes.high.v);
  const __m256i b = _mm256_unpackhi_epi8(planes.low.v, planes.high.v);
  store(p, {_mm256_permute2x128_si256(a, b, 0x20)});
  store(p + 32, {_mm256_permute2x128_si256(a, b, 0x31)});
}

/// The upper two byte planes of 32 elements of 32 bits; the lower two go to `lower`.
GRADWIRE_VECTOR inline Pair load_planes(const std::uint8_t* p, Pair& lower) {
  const __m128i words = _mm_setr_epi8(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
  const __m128i bytes = _mm_setr_epi8(0, 1, 2, 3, 8, 9, 10, 11, 4, 5, 6, 7, 12, 13, 14, 15);
  const Pair a = unzip(load_halves(p, p + 64), load_halves(p + 16, p + 80), words);
  const Pair b = unzip(load_halves(p + 32, p + 96), load_halves(p + 48, p + 112), words);
  lower = unzip(a.low, b.low, bytes);
  return unzip(a.high, b.high, bytes);
}
/// The upper planes if the lower ones are zero. Otherwise sets bits in `lost`.
GRADWIRE_VECTOR inline Pair load_upper_planes(const std::uint8_t* p, Vec& lost) {
  const Vec a = load_halves(p, p + 64);
  const Vec b = load_halves(p + 16, p + 80);
  const Vec c = load_halves(p + 32, p + 96);
  const Vec d = load_halves(p + 48, p + 112);
  lost = lost | ((a | b | c | d) & splat32(0xFFFF));
  return unzip(Vec{_mm256_srli_epi32(a.v, 16)} | b, Vec{_mm256_srli_epi32(c.v, 16)} | d,
               _mm_setr_epi8(0, 4, 8, 12, 2, 6, 10, 14, 1, 5, 9, 13, 3, 7, 11, 15));
}
/// Interleaves two planes, in the order that a second interleave within halves turns into 0 to 31.
GRADWIRE_VECTOR inline Pair zip_for_words(Pair planes) {
  const __m256i order = _mm256_setr_epi32(0, 2, 4, 6, 1, 3, 5, 7);
  const __m256i low = _mm256_permutevar8x32_epi32(planes.low.v, order);
  const __m256i high = _mm256_permutevar8x32_epi32(planes.high.v, order);
  return {.low = {_mm256_unpacklo_epi8(low, high)}, .high = {_mm256_unpackhi_epi8(low, high)}};
}
GRADWIRE_VECTOR inline void store_planes(std::uint8_t* p, Pair upper, Pair lower) {
  const Pair a = zip_for_words(lower);
  const Pair b = zip_for_words(upper);
  store(p, {_mm256_unpacklo_epi16(a.low.v, b.low.v)});
  store(p + 32, {_mm256_unpackhi_epi16(a.low.v, b.low.v)});
  store(p + 64, {_mm256_unpacklo_epi16(a.high.v, b.high.v)});
  store(p + 96, {_mm256_unpackhi_epi16(a.high.v, b.high.v)});
}

}  // namespace gradwire::vec
