#include "feedback/avx2.h"

#ifdef GRADWIRE_HAS_AVX2

#include <algorithm>
#include <array>
#include <cpuid.h>
#include <cstring>
#include <immintrin.h>

#include "base/simd/fetch.h"
#include "base/simd/unroll.h"

#define GRADWIRE_FEEDBACK_AVX2 [[gnu::target("avx2,fma,f16c")]]

// NOLINTBEGIN(*-reinterpret-cast, *-avoid-c-arrays, *-constant-array-index): for the intrinsics
namespace gradwire::feedback::avx2 {
namespace {

template <DType kType>
constexpr std::size_t kWidth = kType == DType::f32 ? 4 : 2;  // NOLINT(*-c-style-cast): it has none

template <DType kType>
GRADWIRE_FEEDBACK_AVX2 inline __m256 load_eight(const std::uint8_t* from, float scale) noexcept {
  const auto* const halves = reinterpret_cast<const __m128i*>(from);
  __m256 values;
  if constexpr (kType == DType::f32) {
    values = _mm256_loadu_ps(reinterpret_cast<const float*>(from));
  } else if constexpr (kType == DType::f16) {
    values = _mm256_cvtph_ps(_mm_loadu_si128(halves));
  } else {
    values =
        _mm256_castsi256_ps(_mm256_slli_epi32(_mm256_cvtepu16_epi32(_mm_loadu_si128(halves)), 16));
  }
  return scale == 1 ? values : values * _mm256_set1_ps(scale);
}

/// The square of a float is exact in double, so fusing it with the addition changes no bit.
template <DType kType>
GRADWIRE_FEEDBACK_AVX2 void sum_squares_of(const Gradient& gradient,
                                           std::span<double> sums) noexcept {
  constexpr std::size_t kRowBytes = Lanes().size() * kWidth<kType>;
  const float scale = gradient.scale;
  const std::uint8_t* row = gradient.bytes.data();
  for (double& sum : sums) {
    __m256d lanes[8] = {};
    for (std::size_t at = 0; at < kRunValues; at += Lanes().size(), row += kRowBytes) {
      fetch_ahead(row, kRowBytes, 2 * kRunValues * kWidth<kType>);
      GRADWIRE_UNROLL
      for (std::size_t i = 0; i < 4; ++i) {
        const __m256 values = load_eight<kType>(row + i * kRowBytes / 4, scale);
        const __m256d first = _mm256_cvtps_pd(_mm256_castps256_ps128(values));
        const __m256d second = _mm256_cvtps_pd(_mm256_extractf128_ps(values, 1));
        lanes[2 * i] = _mm256_fmadd_pd(first, first, lanes[2 * i]);
        lanes[2 * i + 1] = _mm256_fmadd_pd(second, second, lanes[2 * i + 1]);
      }
    }
    sum = folded(std::bit_cast<Lanes>(lanes));
  }
}

GRADWIRE_FEEDBACK_AVX2 inline __m256i magnitudes_of(__m256 values) noexcept {
  return _mm256_and_si256(_mm256_castps_si256(values), _mm256_set1_epi32(0x7fffffff));
}

GRADWIRE_FEEDBACK_AVX2 inline __m256 flush(__m256 values) noexcept {
  const __m256i is_tiny =
      _mm256_cmpgt_epi32(_mm256_set1_epi32(kLeastKeptBits), magnitudes_of(values));
  return _mm256_andnot_ps(_mm256_castsi256_ps(is_tiny), values);
}

/// Returns the maximum of each of eight vectors, by transposing and halving them three times.
GRADWIRE_FEEDBACK_AVX2 inline __m256i maxima_of(__m256i (&lines)[8]) noexcept {
  GRADWIRE_UNROLL
  for (std::size_t i = 0; i < 4; ++i) {
    lines[i] = _mm256_max_epi32(_mm256_unpacklo_epi32(lines[2 * i], lines[2 * i + 1]),
                                _mm256_unpackhi_epi32(lines[2 * i], lines[2 * i + 1]));
  }
  GRADWIRE_UNROLL
  for (std::size_t i = 0; i < 2; ++i) {
    lines[i] = _mm256_max_epi32(_mm256_unpacklo_epi64(lines[2 * i], lines[2 * i + 1]),
                                _mm256_unpackhi_epi64(lines[2 * i], lines[2 * i + 1]));
  }
  return _mm256_max_epi32(_mm256_permute2x128_si256(lines[0], lines[1], 0x20),
                          _mm256_permute2x128_si256(lines[0], lines[1], 0x31));
}

enum class Momentum : std::uint8_t { none, plain, nesterov, accumulated };

/// Updates eight elements with the scaled gradient g, and returns the new residual. `largest` takes
/// the magnitudes of the new momentum.
template <Momentum kMomentum>
GRADWIRE_FEEDBACK_AVX2 inline __m256 update_eight(__m256 g, const Factors& factors, std::size_t at,
                                                  const Arrays& arrays, __m256i& largest) noexcept {
  __m256 v = _mm256_loadu_ps(arrays.residual + at);
  if (factors.residual != 1)
    v = _mm256_set1_ps(factors.residual) * (factors.residual < 1 ? flush(v) : v);
  if constexpr (kMomentum == Momentum::none) {
    v = v + g;
  } else {
    const __m256 m = _mm256_set1_ps(factors.momentum);
    __m256 u = _mm256_loadu_ps(arrays.momentum + at);
    if constexpr (kMomentum == Momentum::plain) {
      u = m * u + g;
      v = v + u;
    } else if constexpr (kMomentum == Momentum::nesterov) {
      u = m * (u + g);
      v = v + u + g;
    } else {
      u = u + _mm256_set1_ps(factors.nesterov ? factors.momentum : 1.0F) * g;
      v = v + _mm256_set1_ps(factors.nesterov ? 1 + factors.momentum : 1.0F) * g;
    }
    _mm256_storeu_ps(arrays.momentum + at, flush(u));
    largest = _mm256_max_epi32(largest, magnitudes_of(u));
  }
  _mm256_storeu_ps(arrays.residual + at, v);
  return v;
}

/// The arguments are copies, so that the compiler knows that no store changes them.
template <DType kType, Momentum kMomentum>
GRADWIRE_FEEDBACK_AVX2 std::int32_t update_groups_of(const Gradient gradient, std::size_t first,
                                                     const Factors factors,
                                                     const Arrays arrays) noexcept {
  constexpr std::size_t kLineBytes = kLineValues * kWidth<kType>;
  const __m256 factor = _mm256_set1_ps(factors.gradient);
  const std::uint8_t* from = gradient.bytes.data();
  const std::size_t end = first + gradient.bytes.size() / kWidth<kType>;
  __m256i largest = _mm256_setzero_si256();
  for (std::size_t group = first; group < end; group += kGroupValues) {
    __m256i lines[8];
    for (std::size_t line = 0; line < 8; ++line, from += kLineBytes) {
      const std::size_t at = group + line * kLineValues;
      fetch_ahead(from, 1, kGradientBytesAhead);
      fetch_ahead(arrays.residual + at, 1, kBytesAhead);
      if (kMomentum != Momentum::none) fetch_ahead(arrays.momentum + at, 1, kBytesAhead);
      const __m256 g = factor * load_eight<kType>(from, gradient.scale);
      const __m256 h = factor * load_eight<kType>(from + kLineBytes / 2, gradient.scale);
      if (arrays.spent != nullptr) std::memset(arrays.spent + at * kWidth<kType>, 0, kLineBytes);
      const __m256 v = update_eight<kMomentum>(g, factors, at, arrays, largest);
      const __m256 w = update_eight<kMomentum>(h, factors, at + 8, arrays, largest);
      lines[line] = _mm256_max_epi32(magnitudes_of(v), magnitudes_of(w));
    }
    const __m256i maxima = maxima_of(lines);
    largest = _mm256_max_epi32(largest, maxima);
    if (arrays.maxima != nullptr)
      _mm256_storeu_ps(arrays.maxima + group / kLineValues, _mm256_castsi256_ps(maxima));
  }
  std::array<std::int32_t, 8> lanes{};
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(lanes.data()), largest);
  return std::ranges::max(lanes);
}

template <DType kType>
auto kernel_for(const Factors& factors, const Arrays& arrays) noexcept {
  if (arrays.momentum == nullptr) return &update_groups_of<kType, Momentum::none>;
  if (factors.accumulates) return &update_groups_of<kType, Momentum::accumulated>;
  if (factors.nesterov) return &update_groups_of<kType, Momentum::nesterov>;
  return &update_groups_of<kType, Momentum::plain>;
}

bool has_fma_and_f16c() noexcept {
  constexpr auto kWanted = static_cast<unsigned>(bit_FMA) | static_cast<unsigned>(bit_F16C);
  unsigned unused = 0;
  unsigned features = 0;
  return __get_cpuid(1, &unused, &unused, &features, &unused) != 0 &&
         (features & kWanted) == kWanted;
}

}  // namespace

bool is_usable() noexcept {
  static const bool has_instructions = has_fma_and_f16c();
  return has_instructions && simd::target() == simd::Target::avx2;
}

void sum_squares(const Gradient& gradient, std::span<double> sums) noexcept {
  if (gradient.dtype == DType::bf16) {
    sum_squares_of<DType::bf16>(gradient, sums);
  } else if (gradient.dtype == DType::f16) {
    sum_squares_of<DType::f16>(gradient, sums);
  } else {
    sum_squares_of<DType::f32>(gradient, sums);
  }
}

std::int32_t update_groups(const Gradient& gradient, std::size_t first, const Factors& factors,
                           const Arrays& arrays) noexcept {
  auto* kernel = kernel_for<DType::f32>(factors, arrays);
  if (gradient.dtype == DType::bf16) kernel = kernel_for<DType::bf16>(factors, arrays);
  if (gradient.dtype == DType::f16) kernel = kernel_for<DType::f16>(factors, arrays);
  return kernel(gradient, first, factors, arrays);
}

GRADWIRE_FEEDBACK_AVX2 std::size_t widen_f16(const std::uint8_t* halves,
                                             std::span<float> values) noexcept {
  std::size_t i = 0;
  for (; i + 8 <= values.size(); i += 8)
    _mm256_storeu_ps(
        &values[i],
        _mm256_cvtph_ps(_mm_loadu_si128(reinterpret_cast<const __m128i*>(halves + 2 * i))));
  return i;
}

GRADWIRE_FEEDBACK_AVX2 std::size_t round_to_f16(std::span<const float> values,
                                                std::uint8_t* halves) noexcept {
  std::size_t i = 0;
  for (; i + 8 <= values.size(); i += 8) {
    const __m128i rounded = _mm256_cvtps_ph(_mm256_loadu_ps(&values[i]), _MM_FROUND_TO_NEAREST_INT);
    _mm_storeu_si128(reinterpret_cast<__m128i*>(halves + 2 * i), rounded);
  }
  return i;
}

}  // namespace gradwire::feedback::avx2
// NOLINTEND(*-reinterpret-cast, *-avoid-c-arrays, *-constant-array-index)

#endif
