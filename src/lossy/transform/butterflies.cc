#include "lossy/transform/butterflies.h"

#include <bit>
#include <cstring>
#include <utility>

#include "base/numeric/counter_random.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"

namespace gradwire::lossy {
namespace {

constexpr std::size_t kLanes = 8;

using Lanes [[gnu::vector_size(kLanes * sizeof(float))]] = float;

inline void load(Lanes& lanes, const float* from) noexcept {
  std::memcpy(&lanes, from, sizeof lanes);
}
inline void store(const Lanes& lanes, float* to) noexcept { std::memcpy(to, &lanes, sizeof lanes); }

inline void butterfly(Lanes& a, Lanes& b) noexcept {
  const Lanes low = a + b;
  b = a - b;
  a = low;
}

/// Each lane becomes its neighbor at this distance, plus or minus itself. A factor of -1 is exact.
template <int kDistance, int... kLane>
inline void near_butterfly(Lanes& a, std::integer_sequence<int, kLane...> /*lanes*/) noexcept {
#ifdef __clang__
  const Lanes neighbors = __builtin_shufflevector(a, a, (kLane ^ kDistance)...);
#else  // GCC 11 has only this form.
  using Indices [[gnu::vector_size(sizeof(Lanes))]] = int;
  const Lanes neighbors = __builtin_shuffle(a, Indices{(kLane ^ kDistance)...});
#endif
  a = neighbors + a * Lanes{((kLane & kDistance) == 0 ? 1.0F : -1.0F)...};
}

inline void near_butterflies(Lanes& a) noexcept {
  constexpr std::make_integer_sequence<int, kLanes> kAll;
  near_butterfly<1>(a, kAll);
  near_butterfly<2>(a, kAll);
  near_butterfly<4>(a, kAll);
}

/// Lanes of kRows rows that are `stride` apart: distances stride, 2 stride, ... in registers. With
/// kNear those inside of each row's lanes before.
template <std::size_t kRows, bool kNear>
inline void rows_of_lanes(float* at, std::size_t stride) noexcept {
  Lanes rows[kRows];
  GRADWIRE_UNROLL
  for (std::size_t r = 0; r < kRows; ++r) {
    load(rows[r], at + r * stride);
    if constexpr (kNear) near_butterflies(rows[r]);
  }
  GRADWIRE_UNROLL
  for (std::size_t h = 1; h < kRows; h *= 2) {
    GRADWIRE_UNROLL
    for (std::size_t k = 0; k < kRows / 2; ++k) {
      const std::size_t r = k + (k & ~(h - 1));  // the k-th without the bit h
      butterfly(rows[r], rows[r + h]);
    }
  }
  GRADWIRE_UNROLL
  for (std::size_t r = 0; r < kRows; ++r) store(rows[r], at + r * stride);
}

template <std::size_t kRows, bool kNear = false>
inline void pass(float* values, std::size_t n, std::size_t stride) noexcept {
  for (std::size_t begin = 0; begin < n; begin += kRows * stride)
    for (std::size_t i = 0; i < stride; i += kLanes)
      rows_of_lanes<kRows, kNear>(values + begin + i, stride);
}

inline void passes(float* values, std::size_t n, std::size_t first) noexcept {
  if (n / first == 16) return pass<16>(values, n, first);
  for (; n / first >= 8; first *= 8) pass<8>(values, n, first);
  if (n / first == 4) pass<4>(values, n, first);
  if (n / first == 2) pass<2>(values, n, first);
}

void far(float* values, std::size_t n, std::size_t first) noexcept { passes(values, n, first); }

void near_and_far(float* values, std::size_t n) noexcept {
  constexpr std::size_t kRows = 8;
  if (n >= kRows * kLanes) {
    pass<kRows, true>(values, n, kLanes);
    return passes(values, n, kRows * kLanes);
  }
  pass<1, true>(values, n, kLanes);
  passes(values, n, kLanes);
}

void few(float* values, std::size_t n) noexcept {
  for (std::size_t h = 1; h < n; h *= 2) {
    for (std::size_t i = 0; i < n; ++i) {
      if ((i & h) != 0) continue;
      const float low = values[i] + values[i + h];
      values[i + h] = values[i] - values[i + h];
      values[i] = low;
    }
  }
}

constexpr std::size_t kWordBits = 32;

inline float signed_product(float value, float scale, std::uint32_t bits,
                            std::size_t bit) noexcept {
  const std::uint32_t sign = bits << (kWordBits - 1 - bit) & 0x80000000u;
  return std::bit_cast<float>(std::bit_cast<std::uint32_t>(value * scale) ^ sign);
}

void signs(const float* values, std::size_t n, float scale, std::uint64_t seed, std::uint64_t first,
           float* out) noexcept {
  constexpr std::uint64_t kPurpose = 0x7369676e73;  // draws for rounding may have the same seed
  const std::uint64_t draw = first / kWordBits;
  const RandomKey key(seed ^ kPurpose, draw);
  std::uint32_t words[kTile / kWordBits];
  const std::size_t count = (n + kWordBits - 1) / kWordBits;
  for (std::size_t w = 0; w < count; ++w)
    words[w] = element_bits(key, static_cast<std::uint32_t>(draw + w));
  for (std::size_t w = 0; w < n / kWordBits; ++w) {
    const float* const from = values + w * kWordBits;
    float* const to = out + w * kWordBits;
    GRADWIRE_INDEPENDENT
    for (std::size_t bit = 0; bit < kWordBits; ++bit)
      to[bit] = signed_product(from[bit], scale, words[w], bit);
  }
  for (std::size_t i = n - n % kWordBits; i < n; ++i)
    out[i] = signed_product(values[i], scale, words[i / kWordBits], i % kWordBits);
}

}  // namespace

void far_butterflies(float* values, std::size_t n, std::size_t first) noexcept {
  simd::dispatch([&] { far(values, n, first); });
}

void tile_butterflies(float* values, std::size_t n) noexcept {
  n < kLanes ? few(values, n) : simd::dispatch([&] { return near_and_far(values, n); });
}

void apply_signs(const float* values, std::size_t n, float scale, std::uint64_t seed,
                 std::uint64_t first, float* out) noexcept {
  simd::dispatch([&] { signs(values, n, scale, seed, first, out); });
}

}  // namespace gradwire::lossy
