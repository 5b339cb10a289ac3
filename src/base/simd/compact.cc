#include "base/simd/compact.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "base/bytes.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"

#ifdef GRADWIRE_HAS_AVX2
#include <immintrin.h>
#endif

namespace gradwire {
namespace {

constexpr std::size_t kFlagsPerWord = Bitmap::kWordBits;
constexpr std::uint64_t kAllFlags = ~std::uint64_t{0};

/// Returns how many of at most 64 values it has kept.
template <typename T>
std::size_t compact_some(const T* values, std::uint64_t flags, std::size_t n, T* out) noexcept {
  std::size_t kept = 0;
  for (std::size_t i = 0; i < n; ++i) {
    out[kept] = values[i];  // in any case: there is no branch to be foreseen
    kept += flags >> i & 1U;
  }
  return kept;
}

/// Returns how many values it has taken.
template <typename T>
std::size_t spread_some(const T* values, std::uint64_t flags, std::size_t n, T other,
                        T* out) noexcept {
  std::size_t taken = 0;
  for (std::size_t i = 0; i < n; ++i, flags >>= 1U) {
    const T next = values[taken];
    out[i] = (flags & 1U) != 0 ? next : other;
    taken += flags & 1U;
  }
  return taken;
}

/// `out` may overlap the values if it lies before them.
template <std::size_t kBytes>
void copy_forward(const void* values, void* out) noexcept {
  constexpr std::size_t kStep = std::min<std::size_t>(kBytes, 16);
  GRADWIRE_UNROLL
  for (std::size_t at = 0; at < kBytes; at += kStep) {
    store(static_cast<std::uint8_t*>(out) + at,
          load<std::array<std::uint8_t, kStep>>(static_cast<const std::uint8_t*>(values) + at));
  }
}

/// Eight at a time. Where all flags are alike, as most are in tensors with dead rows or few zeros,
/// so are their values.
template <typename T>
struct Eights {
  static std::size_t compact(const T* values, std::size_t flags, T* out) noexcept {
    if (flags == 0) return 0;
    if (flags != 255) return compact_some(values, flags, 8, out);
    copy_forward<8 * sizeof(T)>(values, out);
    return 8;
  }
  static std::size_t spread(const T* values, std::size_t flags, T other, T* out) noexcept {
    if (flags == 0) {
      std::fill_n(out, 8, other);
      return 0;
    }
    if (flags != 255) return spread_some(values, flags, 8, other, out);
    copy_forward<8 * sizeof(T)>(values, out);
    return 8;
  }
};

/// A word of equal flags is skipped or copied whole, and any other is taken in eights.
template <typename AnyEights, typename T>
void compact_all(const T* values, const Bitmap& flags, T* out) noexcept {
  const std::size_t whole = flags.size() / kFlagsPerWord;
  for (const std::uint64_t word : flags.words().first(whole)) {
    if (word == kAllFlags) {
      copy_forward<kFlagsPerWord * sizeof(T)>(values, out);
      out += kFlagsPerWord;
    } else if (word != 0) {
      GRADWIRE_UNROLL
      for (std::size_t i = 0; i < kFlagsPerWord; i += 8)
        out += AnyEights::compact(values + i, word >> i & 255U, out);
    }
    values += kFlagsPerWord;
  }
  compact_some(values, flags.words()[whole], flags.size() % kFlagsPerWord, out);
}

template <typename AnyEights, typename T>
void spread_all(const T* values, const Bitmap& flags, T other, T* out) noexcept {
  const std::size_t whole = flags.size() / kFlagsPerWord;
  std::array<T, kFlagsPerWord> others;
  others.fill(other);
  for (const std::uint64_t word : flags.words().first(whole)) {
    if (word == kAllFlags) {
      copy_forward<sizeof others>(values, out);
      values += kFlagsPerWord;
    } else if (word == 0) {
      copy_forward<sizeof others>(others.data(), out);
    } else {
      GRADWIRE_UNROLL
      for (std::size_t i = 0; i < kFlagsPerWord; i += 8)
        values += AnyEights::spread(values, word >> i & 255U, other, out + i);
    }
    out += kFlagsPerWord;
  }
  spread_some(values, flags.words()[whole], flags.size() % kFlagsPerWord, other, out);
}

/// Moves the bits of a word one by one.
struct WordBits {
  static std::uint64_t compact(std::uint64_t values, std::uint64_t flags) noexcept {
    if (flags == kAllFlags) return values;
    std::uint64_t kept = 0;
    for (unsigned k = 0; (values & flags) != 0; ++k, flags &= flags - 1)
      kept |= std::uint64_t{(values & flags & -flags) != 0} << k;
    return kept;
  }
  static std::uint64_t spread(std::uint64_t values, std::uint64_t flags) noexcept {
    if (flags == kAllFlags) return values;
    std::uint64_t placed = 0;
    for (; flags != 0; values >>= 1U, flags &= flags - 1) placed |= flags & -flags & -(values & 1U);
    return placed;
  }
};

// The two functions below shift by 1 and then by 63 - k, because a shift by 64 is undefined.

template <typename AnyBits>
void compact_bits(const Bitmap& values, const Bitmap& flags,
                  std::span<std::uint64_t> out) noexcept {
  std::size_t at = 0;
  for (std::size_t w = 0; w < flags.words().size(); ++w) {
    const std::uint64_t kept = AnyBits::compact(values.words()[w], flags.words()[w]);
    const std::size_t index = at / kFlagsPerWord, k = at % kFlagsPerWord;
    out[index] |= kept << k;
    if (index + 1 < out.size()) out[index + 1] = kept >> 1U >> (63 - k);
    at += static_cast<std::size_t>(std::popcount(flags.words()[w]));
  }
}

template <typename AnyBits>
void spread_bits(const Bitmap& values, const Bitmap& flags, std::span<std::uint64_t> out) noexcept {
  const std::span<const std::uint64_t> from = values.words();
  std::size_t at = 0;
  for (std::size_t w = 0; w < out.size(); ++w) {
    const std::size_t index = at / kFlagsPerWord, k = at % kFlagsPerWord;
    const std::uint64_t later = index + 1 < from.size() ? from[index + 1] : 0;
    out[w] = AnyBits::spread(from[index] >> k | later << 1U << (63 - k), flags.words()[w]);
    at += static_cast<std::size_t>(std::popcount(flags.words()[w]));
  }
}

#ifdef GRADWIRE_HAS_AVX2

/// For each byte of flags, the orders of the shuffles that compact and spread eight values. An
/// order has kWidth entries for each value, and -1 where `spread` has no value to put.
template <std::size_t kWidth>
struct ShuffleOrders {
  using Order = std::array<std::int8_t, 8 * kWidth>;
  alignas(64) std::array<Order, 256> compact{}, spread{};

  constexpr ShuffleOrders() {
    for (std::size_t flags = 0; flags < 256; ++flags) {
      spread[flags].fill(-1);
      std::size_t kept = 0;
      for (std::size_t i = 0; i < 8 * kWidth; ++i) {
        if ((flags >> (i / kWidth) & 1U) == 0) continue;
        compact[flags][kept] = static_cast<std::int8_t>(i);
        spread[flags][i] = static_cast<std::int8_t>(kept++);
      }
    }
  }
};

/// The same as Eights without a branch, by instructions of Target::avx2.
template <typename T>
struct FastEights {
  GRADWIRE_AVX2 static std::size_t compact(const T* values, std::size_t flags, T* out) noexcept {
    put(out, _mm_shuffle_epi8(take(values), take(kOrders.compact[flags].data())));
    return static_cast<std::size_t>(std::popcount(flags));
  }
  GRADWIRE_AVX2 static std::size_t spread(const T* values, std::size_t flags, T other,
                                          T* out) noexcept {
    const __m128i order = take(kOrders.spread[flags].data());
    const __m128i others = sizeof(T) == 1 ? _mm_set1_epi8(static_cast<char>(other))
                                          : _mm_set1_epi16(static_cast<short>(other));
    put(out, _mm_blendv_epi8(_mm_shuffle_epi8(take(values), order), others, order));
    return static_cast<std::size_t>(std::popcount(flags));
  }

 private:
  static constexpr ShuffleOrders<sizeof(T)> kOrders{};

  GRADWIRE_AVX2 static __m128i take(const void* from) noexcept {
    const auto* const vector = static_cast<const __m128i*>(from);
    return sizeof(T) == 1 ? _mm_loadl_epi64(vector) : _mm_loadu_si128(vector);
  }
  GRADWIRE_AVX2 static void put(void* out, __m128i values) noexcept {
    auto* const vector = static_cast<__m128i*>(out);
    sizeof(T) == 1 ? _mm_storel_epi64(vector, values) : _mm_storeu_si128(vector, values);
  }
};

template <>
struct FastEights<std::uint32_t> {
  GRADWIRE_AVX2 static std::size_t compact(const std::uint32_t* values, std::size_t flags,
                                           std::uint32_t* out) noexcept {
    put(out, _mm256_permutevar8x32_epi32(take(values), widen(kOrders.compact[flags].data())));
    return static_cast<std::size_t>(std::popcount(flags));
  }
  GRADWIRE_AVX2 static std::size_t spread(const std::uint32_t* values, std::size_t flags,
                                          std::uint32_t other, std::uint32_t* out) noexcept {
    const __m256i order = widen(kOrders.spread[flags].data());
    const __m256i next = _mm256_permutevar8x32_epi32(take(values), order);
    put(out, _mm256_blendv_epi8(next, _mm256_set1_epi32(static_cast<int>(other)), order));
    return static_cast<std::size_t>(std::popcount(flags));
  }

 private:
  static constexpr ShuffleOrders<1> kOrders{};

  GRADWIRE_AVX2 static __m256i take(const std::uint32_t* values) noexcept {
    return _mm256_loadu_si256(reinterpret_cast<const __m256i*>(values));
  }
  GRADWIRE_AVX2 static void put(std::uint32_t* out, __m256i values) noexcept {
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(out), values);
  }
  GRADWIRE_AVX2 static __m256i widen(const std::int8_t* order) noexcept {
    return _mm256_cvtepi8_epi32(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(order)));
  }
};

/// The same as WordBits in one instruction, for CPUs with simd::has_fast_deposit().
struct FastWordBits {
  GRADWIRE_AVX2 static std::uint64_t compact(std::uint64_t values, std::uint64_t flags) noexcept {
    return _pext_u64(values, flags);
  }
  GRADWIRE_AVX2 static std::uint64_t spread(std::uint64_t values, std::uint64_t flags) noexcept {
    return _pdep_u64(values, flags);
  }
};

#endif

/// Calls function(eights) with the fastest kind of Eights for this CPU.
template <typename T, typename Function>
void with_eights(const Function& function) {
#ifdef GRADWIRE_HAS_AVX2
  if constexpr (sizeof(T) <= 4) {
    const auto call = [&] { function(FastEights<T>()); };
    if (simd::target() == simd::Target::avx2) return simd::internal::by_avx2(call);
  }
#endif
  function(Eights<T>());
}

/// Calls function(bits) with the fastest kind of WordBits for this CPU.
template <typename Function>
void with_word_bits(const Function& function) {
#ifdef GRADWIRE_HAS_AVX2
  const auto call = [&] { function(FastWordBits()); };
  if (simd::has_fast_deposit()) return simd::internal::by_avx2(call);
#endif
  function(WordBits());
}

}  // namespace

template <typename T>
void compact(const T* values, const Bitmap& flags, T* out) noexcept {
  with_eights<T>([&]<typename Any>(Any) { compact_all<Any>(values, flags, out); });
}

template <typename T>
void spread(const T* values, const Bitmap& flags, T other, T* out) noexcept {
  with_eights<T>([&]<typename Any>(Any) { spread_all<Any>(values, flags, other, out); });
}

void compact(const Bitmap& values, const Bitmap& flags, Bitmap& out) {
  if (flags.is_full()) {
    out = values;
    return;
  }
  out.assign(flags.count(), [&](std::span<std::uint64_t> words) {
    with_word_bits([&]<typename Any>(Any) { compact_bits<Any>(values, flags, words); });
  });
}

void spread(const Bitmap& values, const Bitmap& flags, Bitmap& out) {
  if (flags.is_full()) {
    out = values;
    return;
  }
  out.assign(flags.size(), [&](std::span<std::uint64_t> words) {
    with_word_bits([&]<typename Any>(Any) { spread_bits<Any>(values, flags, words); });
  });
}

#define GRADWIRE_COMPACT(T)                                    \
  template void compact(const T*, const Bitmap&, T*) noexcept; \
  template void spread(const T*, const Bitmap&, T, T*) noexcept;

GRADWIRE_COMPACT(std::uint8_t)
GRADWIRE_COMPACT(std::uint16_t)
GRADWIRE_COMPACT(std::uint32_t)
GRADWIRE_COMPACT(std::uint64_t)
#undef GRADWIRE_COMPACT

}  // namespace gradwire
