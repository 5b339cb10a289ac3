#include "lossy/quantise/levels.h"

#include <algorithm>
#include <bit>

#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"

#ifdef GRADWIRE_HAS_AVX2
#include <immintrin.h>
#endif

namespace gradwire::lossy {
namespace {

constexpr auto kOne = std::bit_cast<std::int32_t>(1.0F);
constexpr float kBelowHalf = 0x1.fffffep-2F;  ///< no float lies between it and 1/2

constexpr std::uint32_t kStep = 256;  ///< values from loop to loop, which stay in the cache

/// A value goes up from the level below it if it is more than `draws[i]` above, in units of the
/// step. Symbols are as wide as all else here: narrow ones would have vectors taken apart and
/// joined at every step.
inline void find_levels(const float* values, std::uint32_t n, const LevelRun& given,
                        const float* draws, std::int32_t* symbols) noexcept {
  // Without branches, which GCC makes of comparisons of floats.
  const LevelRun run = given;  // not reached by what is written
  const auto levels = static_cast<float>(run.levels);
  for (std::uint32_t i = 0; i < n; ++i) {
    // A quotient instead of a factor: it cannot overflow, and N itself gives the last level.
    const auto bits = std::bit_cast<std::int32_t>(values[i] / run.scale);
    const std::int32_t size = std::min(bits & 0x7fffffff, kOne);
    const float place = std::bit_cast<float>(size) * levels;
    const auto below = static_cast<std::int32_t>(place);
    const float fraction = place - static_cast<float>(below);
    const std::int32_t level = below + std::int32_t{draws[i] < fraction};
    const std::int32_t sign = bits >> 31;  // 0 or -1
    symbols[i] = run.levels + ((level ^ sign) - sign);
  }
}

template <typename Symbol>
void find_symbols(const float* values, const LevelRun& run, Symbol* symbols) noexcept {
  float draws[kStep];
  std::int32_t wide[kStep];
  if (!run.random) std::fill_n(draws, kStep, kBelowHalf);
  for (std::size_t at = 0; at < run.n; at += kStep) {
    const auto n = static_cast<std::uint32_t>(std::min<std::size_t>(kStep, run.n - at));
    fetch_ahead(values + at, n * sizeof(float), 4096);
    if (run.random) random_units(run.key, run.first + static_cast<std::uint32_t>(at), n, draws);
    find_levels(values + at, n, run, draws, wide);
    for (std::uint32_t i = 0; i < n; ++i) symbols[at + i] = static_cast<Symbol>(wide[i]);
  }
}

#ifdef GRADWIRE_HAS_AVX2
/// The bits of find_symbols for whole groups of 32 values, whose number it returns. All steps stay
/// in registers, so that the random draws overlap with the division.
GRADWIRE_AVX2 std::size_t find_byte_symbols_avx2(const float* values, const LevelRun& run,
                                                 std::uint8_t* symbols) noexcept {
  using Words [[gnu::vector_size(32)]] = std::uint32_t;
  const __m256 scale = _mm256_set1_ps(run.scale);
  const __m256 levels = _mm256_set1_ps(static_cast<float>(run.levels));
  const bool random = run.random;
  const std::uint32_t second_key = run.key.second;
  const __m256i middle = _mm256_set1_epi8(static_cast<char>(run.levels));
  Words counter = Words{0, 1, 2, 3, 4, 5, 6, 7} + (run.first + run.key.first);
  const std::size_t whole = run.n - run.n % 32;
  for (std::size_t at = 0; at < whole; at += 32) {
    Words bits[4];
    GRADWIRE_UNROLL
    for (Words& word : bits) word = counter, counter += 8;
    GRADWIRE_UNROLL
    for (const std::uint32_t key : {0U, second_key}) {  // element_bits, for four vectors in turn
      GRADWIRE_UNROLL
      for (Words& word : bits) word += key, word = (word ^ word >> 16) * 0x85ebca6b;
      GRADWIRE_UNROLL
      for (Words& word : bits) word = (word ^ word >> 13) * 0xc2b2ae35, word ^= word >> 16;
    }
    __m256i found[4];
    GRADWIRE_UNROLL
    for (std::size_t i = 0; i < 4; ++i) {
      const __m256 unit = _mm256_cvtepi32_ps(reinterpret_cast<__m256i>(bits[i] >> 8));
      const __m256 draw = random ? unit * 0x1p-24F : _mm256_set1_ps(kBelowHalf);
      const __m256 ratio = _mm256_loadu_ps(values + at + 8 * i) / scale;
      const __m256 size = _mm256_andnot_ps(_mm256_set1_ps(-0.0F), ratio);
      const __m256 place = _mm256_min_ps(size, _mm256_set1_ps(1)) * levels;
      const __m256i below = _mm256_cvttps_epi32(place);
      const __m256 goes_up = _mm256_cmp_ps(draw, place - _mm256_cvtepi32_ps(below), _CMP_LT_OQ);
      const __m256i level = _mm256_sub_epi32(below, _mm256_castps_si256(goes_up));
      found[i] = _mm256_sign_epi32(level, _mm256_castps_si256(ratio));
    }
    const __m256i bytes = _mm256_packs_epi16(_mm256_packs_epi32(found[0], found[1]),
                                             _mm256_packs_epi32(found[2], found[3]));
    const __m256i ordered =
        _mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(symbols + at), _mm256_add_epi8(ordered, middle));
  }
  return whole;
}

/// Looks symbols below 16 up in a table, which spares a division for each. Returns their number.
GRADWIRE_AVX2 std::size_t restore_few_levels_avx2(const std::uint8_t* symbols, std::size_t n,
                                                  const LevelMap& map, float scale,
                                                  float* values) noexcept {
  const __m256 first = _mm256_setr_ps(0, 1, 2, 3, 4, 5, 6, 7);
  const auto step = static_cast<float>(map.step), offset = static_cast<float>(map.offset);
  const __m256 low = (first * step - offset) / static_cast<float>(map.levels) * scale;
  const __m256 high = ((first + 8) * step - offset) / static_cast<float>(map.levels) * scale;
  const std::size_t whole = n - n % 8;
  for (std::size_t at = 0; at < whole; at += 8) {
    const __m256i index =
        _mm256_cvtepu8_epi32(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(symbols + at)));
    _mm256_storeu_ps(values + at,
                     _mm256_blendv_ps(_mm256_permutevar8x32_ps(low, index),
                                      _mm256_permutevar8x32_ps(high, index),
                                      _mm256_castsi256_ps(_mm256_slli_epi32(index, 28))));
  }
  return whole;
}
#endif

template <typename Symbol>
void quantise_levels(const float* values, LevelRun run, Symbol* symbols) noexcept {
  if (run.scale == 0) {
    std::fill_n(symbols, run.n, static_cast<Symbol>(run.levels));
    return;
  }
#ifdef GRADWIRE_HAS_AVX2
  if constexpr (sizeof(Symbol) == 1) {
    if (simd::target() == simd::Target::avx2) {
      const std::size_t done = find_byte_symbols_avx2(values, run, symbols);
      values += done, symbols += done, run.n -= done;
      run.first += static_cast<std::uint32_t>(done);
    }
  }
#endif
  if (run.n > 0) simd::dispatch([&] { find_symbols(values, run, symbols); });
}

void signs(const float* values, std::size_t n, std::uint8_t* symbols) noexcept {
  for (std::size_t i = 0; i < n; ++i) symbols[i] = values[i] < 0 ? 0 : 1;
}

template <typename Symbol>
void restore_levels(const Symbol* symbols, std::size_t n, const LevelMap& given, float scale,
                    float* values) noexcept {
  const LevelMap map = given;
  const auto levels = static_cast<float>(map.levels);
  for (std::size_t i = 0; i < n; ++i) {
    const std::int32_t level = map.step * std::int32_t{symbols[i]} - map.offset;
    values[i] = static_cast<float>(level) / levels * scale;
  }
}

}  // namespace

void to_levels(const float* values, const LevelRun& run, std::uint8_t* symbols) noexcept {
  quantise_levels(values, run, symbols);
}
void to_levels(const float* values, const LevelRun& run, std::uint16_t* symbols) noexcept {
  quantise_levels(values, run, symbols);
}

void to_signs(const float* values, std::size_t n, std::uint8_t* symbols) noexcept {
  simd::dispatch([&] { signs(values, n, symbols); });
}

void from_levels(const std::uint8_t* symbols, std::size_t n, const LevelMap& map, float scale,
                 float* values) noexcept {
#ifdef GRADWIRE_HAS_AVX2
  // No valid symbol is then above 15, and all levels are exact as floats.
  const bool has_few = map.step > 0 && map.step <= 2 && map.levels + map.offset < 16 * map.step;
  if (has_few && simd::target() == simd::Target::avx2) {
    const std::size_t done = restore_few_levels_avx2(symbols, n, map, scale, values);
    symbols += done, values += done, n -= done;
  }
#endif
  if (n > 0) simd::dispatch([&] { restore_levels(symbols, n, map, scale, values); });
}
void from_levels(const std::uint16_t* symbols, std::size_t n, const LevelMap& map, float scale,
                 float* values) noexcept {
  simd::dispatch([&] { restore_levels(symbols, n, map, scale, values); });
}

}  // namespace gradwire::lossy
