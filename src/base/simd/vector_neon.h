// The NEON implementation of base/simd/vector.h. The operations are documented in vector_avx2.h.
#pragma once

#include <arm_neon.h>
#include <array>
#include <cstdint>

#define GRADWIRE_VECTOR

namespace gradwire::vec {

struct Vec {
  uint8x16_t x, y;
};
struct Pair {
  Vec low, high;
};

inline Vec load(const std::uint8_t* p) { return {vld1q_u8(p), vld1q_u8(p + 16)}; }
inline void store(std::uint8_t* p, Vec a) {
  vst1q_u8(p, a.x);
  vst1q_u8(p + 16, a.y);
}
inline Vec splat(std::uint8_t byte) { return {vdupq_n_u8(byte), vdupq_n_u8(byte)}; }
inline Vec splat32(std::uint32_t word) {
  const uint8x16_t half = vreinterpretq_u8_u32(vdupq_n_u32(word));
  return {half, half};
}
inline Vec operator&(Vec a, Vec b) { return {vandq_u8(a.x, b.x), vandq_u8(a.y, b.y)}; }
inline Vec operator|(Vec a, Vec b) { return {vorrq_u8(a.x, b.x), vorrq_u8(a.y, b.y)}; }
inline Vec operator^(Vec a, Vec b) { return {veorq_u8(a.x, b.x), veorq_u8(a.y, b.y)}; }
inline Vec operator+(Vec a, Vec b) { return {vaddq_u8(a.x, b.x), vaddq_u8(a.y, b.y)}; }
inline Vec operator-(Vec a, Vec b) { return {vsubq_u8(a.x, b.x), vsubq_u8(a.y, b.y)}; }
inline Vec without(Vec a, Vec b) { return {vbicq_u8(a.x, b.x), vbicq_u8(a.y, b.y)}; }
inline Vec equal(Vec a, Vec b) { return {vceqq_u8(a.x, b.x), vceqq_u8(a.y, b.y)}; }
inline Vec negative(Vec a) {
  return {vcltzq_s8(vreinterpretq_s8_u8(a.x)), vcltzq_s8(vreinterpretq_s8_u8(a.y))};
}
inline Vec average(Vec a, Vec b) { return {vrhaddq_u8(a.x, b.x), vrhaddq_u8(a.y, b.y)}; }
inline Vec select(Vec mask, Vec yes, Vec no) {
  return {vbslq_u8(mask.x, yes.x, no.x), vbslq_u8(mask.y, yes.y, no.y)};
}
inline bool any(Vec a) { return vmaxvq_u8(vorrq_u8(a.x, a.y)) != 0; }

inline Vec shift_left(Vec a, int bits) {
  const int8x16_t by = vdupq_n_s8(static_cast<std::int8_t>(bits));
  return {vshlq_u8(a.x, by), vshlq_u8(a.y, by)};
}
inline Vec shift_right(Vec a, int bits) { return shift_left(a, -bits); }

inline Vec lookup(Vec table, Vec index) {
  return {vqtbl1q_u8(table.x, index.x), vqtbl1q_u8(table.y, index.y)};
}

inline uint8x16_t bit_weights() { return vreinterpretq_u8_u64(vdupq_n_u64(0x8040201008040201)); }
inline std::uint32_t to_bits(Vec mask) {
  uint8x16_t sums = vpaddq_u8(vandq_u8(mask.x, bit_weights()), vandq_u8(mask.y, bit_weights()));
  sums = vpaddq_u8(sums, sums);
  return vgetq_lane_u32(vreinterpretq_u32_u8(vpaddq_u8(sums, sums)), 0);
}
inline Vec to_mask(std::uint32_t bits) {
  const Vec bytes = lookup(splat32(bits), {vcombine_u8(vdup_n_u8(0), vdup_n_u8(1)),
                                           vcombine_u8(vdup_n_u8(2), vdup_n_u8(3))});
  return {vtstq_u8(bytes.x, bit_weights()), vtstq_u8(bytes.y, bit_weights())};
}

inline uint8x16_t prefix_sum(uint8x16_t a) {
  const uint8x16_t zero = vdupq_n_u8(0);
  a = vextq_u8(zero, a, 15);
  a = vaddq_u8(a, vextq_u8(zero, a, 15));
  a = vaddq_u8(a, vextq_u8(zero, a, 14));
  a = vaddq_u8(a, vextq_u8(zero, a, 12));
  return vaddq_u8(a, vextq_u8(zero, a, 8));
}
inline Vec prefix_sum(Vec a) { return {prefix_sum(a.x), prefix_sum(a.y)}; }

inline Vec running_sums(Vec a) {
  a = a + prefix_sum(a);
  return {a.x, vaddq_u8(a.y, vdupq_laneq_u8(a.x, 15))};
}
inline Vec splat_last(Vec a) { return {vdupq_laneq_u8(a.y, 15), vdupq_laneq_u8(a.y, 15)}; }

inline Vec load_halves(const std::uint8_t* first, const std::uint8_t* second) {
  return {vld1q_u8(first), vld1q_u8(second)};
}

inline Vec consume(const std::uint8_t*& from, Vec mask) {
  const std::uint8_t* const second = from + vaddvq_u8(vshrq_n_u8(mask.x, 7));
  const Vec halves = load_halves(from, second);
  from = second + vaddvq_u8(vshrq_n_u8(mask.y, 7));
  return halves;
}

inline void shuffle8(const std::uint8_t* src, const std::uint8_t* order, std::uint8_t* dst) {
  vst1_u8(dst, vtbl1_u8(vld1_u8(src), vld1_u8(order)));
}

inline Vec accumulate(Vec sums, Vec a) {
  const uint16x8_t pairs = vpadalq_u8(vpaddlq_u8(a.x), a.y);
  return {vreinterpretq_u8_u32(vpadalq_u16(vreinterpretq_u32_u8(sums.x), pairs)), sums.y};
}
inline std::uint32_t total(Vec sums) { return vaddvq_u32(vreinterpretq_u32_u8(sums.x)); }

inline Pair load_planes(const std::uint8_t* p) {
  const uint8x16x2_t a = vld2q_u8(p);
  const uint8x16x2_t b = vld2q_u8(p + 32);
  return {{a.val[0], b.val[0]}, {a.val[1], b.val[1]}};
}
inline void store_planes(std::uint8_t* p, Pair planes) {
  const uint8x16x2_t a{{planes.low.x, planes.high.x}};
  const uint8x16x2_t b{{planes.low.y, planes.high.y}};
  vst2q_u8(p, a);
  vst2q_u8(p + 32, b);
}

inline Pair load_planes(const std::uint8_t* p, Pair& lower) {
  const uint8x16x4_t a = vld4q_u8(p);
  const uint8x16x4_t b = vld4q_u8(p + 64);
  lower = {{a.val[0], b.val[0]}, {a.val[1], b.val[1]}};
  return {{a.val[2], b.val[2]}, {a.val[3], b.val[3]}};
}
inline Pair load_upper_planes(const std::uint8_t* p, Vec& lost) {
  Pair lower{};
  const Pair upper = load_planes(p, lower);
  lost = lost | lower.low | lower.high;
  return upper;
}
inline void store_planes(std::uint8_t* p, Pair upper, Pair lower) {
  const uint8x16x4_t a{{lower.low.x, lower.high.x, upper.low.x, upper.high.x}};
  const uint8x16x4_t b{{lower.low.y, lower.high.y, upper.low.y, upper.high.y}};
  vst4q_u8(p, a);
  vst4q_u8(p + 64, b);
}

}  // namespace gradwire::vec
