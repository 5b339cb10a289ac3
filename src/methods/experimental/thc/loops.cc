#include "methods/experimental/thc/loops.h"

#include <algorithm>

#include "base/numeric/lane_sum.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"

#ifdef GRADWIRE_HAS_AVX2
#include <immintrin.h>
#endif

namespace gradwire::lossy {
namespace {

constexpr std::size_t kStep = 256;  ///< values from loop to loop, which stay in the cache

/// Places on the grid 0 .. top and their cells.
inline void find_places(const float* values, std::size_t n, const IndexRun& run, float* places,
                        std::uint32_t* cells) noexcept {
  const float norm = run.norm;
  const float per_norm = run.per_norm;
  const std::int32_t last = run.top - 1;
  const auto top = static_cast<float>(run.top);
  const float middle = top / 2;
  for (std::size_t i = 0; i < n; ++i) {
    // A quotient first: it cannot overflow where the norm is the largest of all ranks.
    float place = values[i] / norm * per_norm + middle;
    place = place > 0 ? place : 0;
    place = place < top ? place : top;
    places[i] = place;
    cells[i] = static_cast<std::uint32_t>(std::min(static_cast<std::int32_t>(place), last));
  }
}

/// Up with the probability (place - low) / gap. `words` become symbols, as wide as all else here:
/// bytes would have vectors taken apart and joined at every step.
template <bool kEntries>
inline void choose(const float* places, const float* draws, std::uint32_t n,
                   std::uint32_t* words) noexcept {
  for (std::uint32_t i = 0; i < n; ++i) {
    const std::uint32_t low = words[i] >> 8 & 0xff, gap = words[i] >> 16;
    const float draw = draws[i] * static_cast<float>(static_cast<std::int32_t>(gap));
    const bool up = draw < places[i] - static_cast<float>(static_cast<std::int32_t>(low));
    words[i] = kEntries ? low + (up ? gap : 0) : (words[i] & 0xff) + (up ? 1 : 0);
  }
}

template <bool kEntries>
void find_symbols(const float* values, const IndexRun& run, const std::uint32_t* cells,
                  std::uint8_t* symbols) noexcept {
  float places[kStep], draws[kStep];
  std::uint32_t words[kStep];
  for (std::size_t at = 0; at < run.n; at += kStep) {
    const auto n = static_cast<std::uint32_t>(std::min(kStep, run.n - at));
    find_places(values + at, n, run, places, words);
    for (std::uint32_t i = 0; i < n; ++i) words[i] = cells[words[i]];
    random_units(run.key, run.first + static_cast<std::uint32_t>(at), n, draws);
    choose<kEntries>(places, draws, n, words);
    for (std::uint32_t i = 0; i < n; ++i) symbols[at + i] = static_cast<std::uint8_t>(words[i]);
  }
}

#ifdef GRADWIRE_HAS_AVX2
constexpr std::int32_t kShuffleEntries = 32;

/// table[i] for 32 bytes i below kShuffleEntries.
GRADWIRE_AVX2 inline __m256i shuffle_table(const std::uint8_t* table, __m256i indices) noexcept {
  const auto* halves = reinterpret_cast<const __m128i*>(table);
  const __m256i low = _mm256_broadcastsi128_si256(_mm_loadu_si128(halves));
  const __m256i high = _mm256_broadcastsi128_si256(_mm_loadu_si128(halves + 1));
  return _mm256_blendv_epi8(_mm256_shuffle_epi8(low, indices), _mm256_shuffle_epi8(high, indices),
                            _mm256_slli_epi16(indices, 3));
}

/// Lane j of vector v becomes byte 4 v + j of its 128-bit half.
GRADWIRE_AVX2 inline __m256i pack_to_bytes(const __m256i (&v)[4]) noexcept {
  return _mm256_packs_epi16(_mm256_packs_epi32(v[0], v[1]), _mm256_packs_epi32(v[2], v[3]));
}

/// Vector v of pack_to_bytes, as floats.
GRADWIRE_AVX2 inline __m256 unpack_to_floats(__m256i bytes, int v) noexcept {
  const int at = 4 * v - 256;  // the set upper bits make the shuffle write zeros
  const __m256i order = _mm256_setr_epi32(at, at + 1, at + 2, at + 3, at, at + 1, at + 2, at + 3);
  return _mm256_cvtepi32_ps(_mm256_shuffle_epi8(bytes, order));
}

/// find_symbols with byte shuffles as table look-ups. run.n is a multiple of 32.
template <bool kEntries>
GRADWIRE_AVX2 [[gnu::flatten]] void find_symbols_avx2(const float* values, const IndexRun& run,
                                                      const std::uint32_t* cells,
                                                      std::uint8_t* symbols) noexcept {
  std::uint8_t fields[3][kShuffleEntries] = {};
  for (std::int32_t cell = 0; cell < run.top; ++cell)
    for (unsigned f = 0; f < 3; ++f)
      fields[f][cell] = static_cast<std::uint8_t>(cells[cell] >> (8 * f));
  const __m256 norm = _mm256_set1_ps(run.norm);
  const __m256 per_norm = _mm256_set1_ps(run.per_norm);
  const __m256 top = _mm256_set1_ps(static_cast<float>(run.top));
  const __m256i last = _mm256_set1_epi8(static_cast<char>(run.top - 1));
  alignas(32) float places[kStep];
  alignas(32) float draws[kStep];
  for (std::size_t at = 0; at < run.n; at += kStep) {
    const auto n = static_cast<std::uint32_t>(std::min(kStep, run.n - at));
    random_units(run.key, run.first + static_cast<std::uint32_t>(at), n, draws);
    for (std::size_t i = 0; i < n; i += 8) {
      const __m256 place = _mm256_loadu_ps(values + at + i) / norm * per_norm + top / 2;
      _mm256_store_ps(places + i, _mm256_min_ps(_mm256_max_ps(place, _mm256_setzero_ps()), top));
    }
    for (std::size_t i = 0; i < n; i += 32) {
      __m256i wide[4];
      GRADWIRE_UNROLL
      for (int v = 0; v < 4; ++v) wide[v] = _mm256_cvttps_epi32(_mm256_load_ps(places + i + 8 * v));
      const __m256i cell = _mm256_min_epu8(pack_to_bytes(wide), last);
      const __m256i low = shuffle_table(fields[1], cell);
      const __m256i gap = shuffle_table(fields[2], cell);
      GRADWIRE_UNROLL
      for (int v = 0; v < 4; ++v) {
        const __m256 draw = _mm256_load_ps(draws + i + 8 * v) * unpack_to_floats(gap, v);
        const __m256 above = _mm256_load_ps(places + i + 8 * v) - unpack_to_floats(low, v);
        wide[v] = _mm256_castps_si256(_mm256_cmp_ps(draw, above, _CMP_LT_OQ));
      }
      const __m256i up = pack_to_bytes(wide);  // 0 or -1
      const __m256i found = kEntries ? _mm256_add_epi8(low, _mm256_and_si256(up, gap))
                                     : _mm256_sub_epi8(shuffle_table(fields[0], cell), up);
      _mm256_storeu_si256(
          reinterpret_cast<__m256i*>(symbols + at + i),
          _mm256_permutevar8x32_epi32(found, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7)));
    }
  }
}

/// Returns how many it has added.
GRADWIRE_AVX2 std::size_t add_table_entries_avx2(const std::uint8_t* indices, std::size_t n,
                                                 const std::uint8_t* table,
                                                 std::uint8_t* sums) noexcept {
  std::size_t i = 0;
  for (; i + 32 <= n; i += 32) {
    const __m256i index = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(indices + i));
    auto* sum = reinterpret_cast<__m256i*>(sums + i);
    _mm256_storeu_si256(sum, _mm256_add_epi8(_mm256_loadu_si256(sum), shuffle_table(table, index)));
  }
  return i;
}
#endif

template <bool kEntries>
void dispatch_symbols(const float* values, const IndexRun& run, const std::uint32_t* cells,
                      std::uint8_t* symbols) noexcept {
#ifdef GRADWIRE_HAS_AVX2
  if (simd::target() == simd::Target::avx2 && run.top <= kShuffleEntries && run.n % 32 == 0)
    return find_symbols_avx2<kEntries>(values, run, cells, symbols);
#endif
  simd::dispatch([&] { find_symbols<kEntries>(values, run, cells, symbols); });
}

template <typename Sum>
void restore(const Sum* sums, std::size_t n, std::uint32_t middle, float factor,
             float* values) noexcept {
  for (std::size_t i = 0; i < n; ++i) {
    const auto distance = static_cast<std::int32_t>(2u * sums[i] - middle);
    values[i] = static_cast<float>(distance) * factor;
  }
}

double squares(const float* values, std::size_t n) noexcept {
  return sum_of_squares_in_lanes(values, n);
}

}  // namespace

void to_indices(const float* values, const IndexRun& run, const std::uint32_t* cells,
                std::uint8_t* indices) noexcept {
  dispatch_symbols<false>(values, run, cells, indices);
}

void to_entries(const float* values, const IndexRun& run, const std::uint32_t* cells,
                std::uint8_t* entries) noexcept {
  dispatch_symbols<true>(values, run, cells, entries);
}

void add_table_entries(const std::uint8_t* indices, std::size_t n, const std::uint8_t* table,
                       [[maybe_unused]] std::size_t used, std::uint8_t* sums) noexcept {
  std::size_t i = 0;
#ifdef GRADWIRE_HAS_AVX2
  if (simd::target() == simd::Target::avx2 && used <= kShuffleEntries)
    i = add_table_entries_avx2(indices, n, table, sums);
#endif
  for (; i < n; ++i) sums[i] = static_cast<std::uint8_t>(sums[i] + table[indices[i]]);
}

void from_sums(const std::uint32_t* sums, std::size_t n, std::uint32_t middle, float factor,
               float* values) noexcept {
  simd::dispatch([&] { restore(sums, n, middle, factor, values); });
}
void from_sums(const std::uint8_t* sums, std::size_t n, std::uint32_t middle, float factor,
               float* values) noexcept {
  simd::dispatch([&] { restore(sums, n, middle, factor, values); });
}

double squares_of(const float* values, std::size_t n) noexcept {
  return simd::dispatch([&] { return squares(values, n); });
}

}  // namespace gradwire::lossy
