// The compiler's generic vectors give AVX2, NEON and SSE2 from this one source. Two vectors are
// merged by shifts instead of shuffles, which is why the parts are not in the order of the values.
// Bits are packed with PEXT and PDEP if `Bmi` is set. ARM lacks those, and they are very slow on
// AMD's Zen 2, so vector shifts give the same bytes there.
#include "lossless/sums/lower_halves.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "base/simd/simd.h"
#include "base/simd/unroll.h"

#ifdef GRADWIRE_HAS_AVX2
#include <immintrin.h>
#endif

namespace gradwire::lossless::sums {
namespace {

// These are passed only by reference, because their calling convention depends on the target.
using U16 [[gnu::vector_size(32)]] = std::uint16_t;
using U32 [[gnu::vector_size(32)]] = std::uint32_t;
using U64 [[gnu::vector_size(32)]] = std::uint64_t;

/// The vector loops and the serial loop over the packed bits take turns after so many values.
constexpr std::size_t kTileValues = 256;
constexpr std::uint32_t kUpper16 = 0xFFFF0000, kLower16 = 0xFFFF;
constexpr std::uint64_t kUpper32 = 0xFFFFFFFF00000000, kLower32 = 0xFFFFFFFF;

template <typename Vector>
void get(Vector& vector, const void* source) noexcept {
  std::memcpy(&vector, source, sizeof vector);
}
template <typename Vector>
void put(void* target, const Vector& vector) noexcept {
  std::memcpy(target, &vector, sizeof vector);
}

#ifdef GRADWIRE_HAS_AVX2
GRADWIRE_AVX2 inline std::uint64_t extract_bits(auto bits, auto mask) noexcept {
  return _pext_u64(bits, mask);
}
GRADWIRE_AVX2 inline std::uint64_t deposit_bits(auto bits, auto mask) noexcept {
  return _pdep_u64(bits, mask);
}
#else
std::uint64_t extract_bits(auto bits, auto mask) noexcept;
std::uint64_t deposit_bits(auto bits, auto mask) noexcept;
#endif

/// A quad holds the fields of four values, which have at most 60 bits together. With `Bmi` they lie
/// where `masks` says. Otherwise they are packed, and have `lengths`.
struct alignas(32) Quads {
  std::array<std::uint64_t, kTileValues / 4> bits, lengths, masks;
};

template <bool Bmi>
std::uint64_t length_of(const Quads& quads, std::size_t i) noexcept {
  return Bmi ? static_cast<std::uint64_t>(std::popcount(quads.masks[i])) : quads.lengths[i];
}

constexpr unsigned error_bits(unsigned noise) noexcept { return noise == 0 ? 0 : noise + 4; }

/// Adding this keeps a negative error from borrowing, and centers it within one error symbol.
constexpr std::uint16_t bias_of(unsigned divisor) noexcept {
  return static_cast<std::uint16_t>((1U << error_bits(noise_bits(divisor))) / 2 + divisor / 2);
}

constexpr std::uint16_t inverse_of(unsigned divisor) noexcept {
  unsigned inverse = divisor;  // Three bits are right, and each of Newton's steps doubles them.
  for (int step = 0; step < 3; ++step) inverse *= 2 - divisor * inverse;
  return static_cast<std::uint16_t>(inverse);
}

template <typename Byte>
void advance(Parts<Byte>& parts, std::size_t values) noexcept {
  parts.upper_halves += 2 * values;
  parts.counts += values;
  parts.errors += values;
}

// --- splitting -----------------------------------------------------------------------------------

/// Concatenates each four neighboring fields, which start at the top of their lanes.
void merge_fields(const U16& fields, const U16& lengths, Quads& quads, std::size_t at) noexcept {
  const auto two = reinterpret_cast<U32>(fields);
  const auto two_lengths = reinterpret_cast<U32>(lengths);
  const auto four = reinterpret_cast<U64>((two & kUpper16) | two << 16U >> (two_lengths >> 16U));
  const auto four_lengths = reinterpret_cast<U64>((two_lengths >> 16U) + (two_lengths & kLower16));
  const U64 length = (four_lengths >> 32U) + (four_lengths & kLower32);
  const U64 merged = (four & kUpper32) | four << 32U >> (four_lengths >> 32U);
  put(&quads.bits[at], merged >> (-length & 63U));
  put(&quads.lengths[at], length);
}

template <std::uint16_t Noise, bool Bmi>
void split_tile(const std::uint8_t* values, std::size_t n, std::uint16_t divisor,
                Parts<std::uint8_t> parts, Quads& quads) noexcept {
  constexpr auto kAboveError = static_cast<std::uint16_t>(kLower16 << error_bits(Noise));
  const std::uint16_t bias = bias_of(divisor);
  // The divisor is odd. GCC would replace the multiplication by a constant with slower shifts.
  const auto nibble_adder = static_cast<std::uint16_t>(0x1110U + divisor % 2);
  for (std::size_t group = 0; group < n; group += kGroupValues) {
    U16 counts{};
    U16 errors{};
    GRADWIRE_UNROLL
    for (unsigned half = 0; half < 2; ++half) {
      const std::size_t at = group + std::size_t{16} * half;
      U32 first{};
      U32 second{};
      get(first, values + 4 * at);
      get(second, values + 4 * at + 32);
      put(parts.upper_halves + 2 * at, first >> 16U | (second & kUpper16));
      auto product = reinterpret_cast<U16>((first & kLower16) | second << 16U);
      if constexpr (Noise > 0) product = product * divisor + bias;
      const U16 rounded = product & kAboveError;
      const U16 significant = rounded | -rounded;
      U16 count = significant - (significant >> 1U & 0x5555U);
      count = (count & 0x3333U) + (count >> 2U & 0x3333U);
      count = count * nibble_adder >> 12U;
      // A count of 16 overflows its four bits, and only an odd number has that count.
      if constexpr (Noise == 0) count |= (rounded & 1U) << 4U;
      U16 field = Bmi ? product : rounded & (rounded - 1U);
      if constexpr (Noise > 0) field = field >> Noise | product << (16U - Noise);
      if constexpr (Bmi) {
        put(&quads.bits[at / 4], field);
        put(&quads.masks[at / 4], ~(~(significant << 1U) >> Noise));
      } else {
        merge_fields(field, count + Noise - (significant >> 15U), quads, at / 4);
      }
      counts |= count << (8 * half);
      errors |= (product >> Noise & 15U) << (8 * half);
    }
    put(parts.counts + group, counts);
    if constexpr (Noise > 0) put(parts.errors + group, errors);
  }
}

template <std::uint16_t Noise, bool Bmi>
std::size_t split_as(ByteSpan values, std::uint16_t divisor, Parts<std::uint8_t> parts) noexcept {
  Quads quads;  // NOLINT(*-member-init): It is written before it is read.
  std::array<std::uint8_t, 4 * kTileValues> last{};
  std::uint8_t* end = parts.bits;
  std::uint64_t pending = 0;
  std::uint64_t used = 0;
  for (std::size_t at = 0; at < values.size(); at += last.size(), advance(parts, kTileValues)) {
    const std::size_t bytes = std::min(last.size(), values.size() - at);
    const std::size_t n = in_whole_groups(bytes / 4);
    if (bytes < 4 * n) std::memcpy(last.data(), &values[at], bytes);
    split_tile<Noise, Bmi>(bytes < 4 * n ? last.data() : &values[at], n, divisor, parts, quads);
    for (std::size_t first = 0; first < n / 4; first += 8) {
      GRADWIRE_UNROLL
      for (std::size_t i = 0; i < 8; ++i) {
        const std::uint64_t total = used + length_of<Bmi>(quads, first + i);
        std::uint64_t bits = quads.bits[first + i];
        if constexpr (Bmi) bits = extract_bits(bits, quads.masks[first + i]);
        pending |= bits << used;
        store(end, pending);
        if (Noise == 0 && total >= 64) [[unlikely]] {
          pending = bits >> (64 - used);
        } else {
          pending >>= total & 56U;
        }
        end += total / 8;
        used = total % 8;
      }
    }
  }
  store(end, pending);
  return static_cast<std::size_t>(end - parts.bits) + (used + 7) / 8;
}

// --- joining -------------------------------------------------------------------------------------

/// For each value, this has the lowest set bit of the product above its error, or 0.
using LowestBits = std::array<std::uint16_t, kTileValues>;

/// Finds out where the fields lie.
template <std::uint16_t Noise, bool Bmi>
void locate_fields(const std::uint8_t* counts, std::size_t n, Quads& quads,
                   LowestBits& lowest_bits) noexcept {
  constexpr std::uint64_t kOnes = 0x0101010101010101;
  for (std::size_t group = 0; group < n; group += kGroupValues) {
    U64 count{};
    get(count, counts + group);
    // No sum exceeds a byte, so both halves of the group are added at once.
    U64 lengths = count + Noise * kOnes - ((count + 31 * kOnes) >> 5U & kOnes);
    lengths += lengths >> 32U;
    lengths += lengths >> 16U;
    const auto zeros = reinterpret_cast<U32>(16 * kOnes - count);
    GRADWIRE_UNROLL
    for (unsigned half = 0; half < 2; ++half) {
      const std::size_t at = group + std::size_t{16} * half;
      const auto lowest = reinterpret_cast<U16>((1U << (zeros >> (8 * half) & 255U) & kLower16) |
                                                0x10000U << (zeros >> (16 + 8 * half) & 255U));
      put(&lowest_bits[at], lowest);
      if constexpr (Bmi) {
        put(&quads.masks[at / 4], ~((lowest + lowest - 1U) >> Noise));
      } else {
        put(&quads.lengths[at / 4], lengths >> (8 * half) & 255U);
      }
    }
  }
}

/// Undoes merge_fields(). The bits below each field are unspecified.
void separate_fields(const Quads& quads, std::size_t at, const U16& lengths, U16& fields) noexcept {
  U64 merged{};
  U64 length{};
  get(merged, &quads.bits[at]);
  get(length, &quads.lengths[at]);
  merged <<= -length & 63U;
  const auto two_lengths = reinterpret_cast<U32>(lengths);
  const U64 upper_pair = reinterpret_cast<U64>(two_lengths + (two_lengths << 16U)) >> 48U;
  const auto two = reinterpret_cast<U32>((merged & kUpper32) | merged << upper_pair >> 32U);
  fields = reinterpret_cast<U16>((two & kUpper16) | two << (two_lengths >> 16U) >> 16U);
}

template <std::uint16_t Noise, bool Bmi>
void join_tile(Parts<const std::uint8_t> parts, const Quads& quads, const LowestBits& lowest_bits,
               std::size_t n, std::uint16_t divisor, std::uint8_t* values) noexcept {
  const std::uint16_t bias = bias_of(divisor);
  const std::uint16_t inverse = inverse_of(divisor);
  for (std::size_t group = 0; group < n; group += kGroupValues) {
    GRADWIRE_UNROLL
    for (unsigned half = 0; half < 2; ++half) {
      const std::size_t at = group + std::size_t{16} * half;
      U16 field{};
      if constexpr (Bmi) {
        get(field, &quads.bits[at / 4]);
      } else {
        U16 count{};
        get(count, parts.counts + group);
        count = count >> (8 * half) & 255U;
        separate_fields(quads, at / 4, count + Noise - (-count >> 15U), field);
      }
      U16 lowest{};
      get(lowest, &lowest_bits[at]);
      U16 lower = field << Noise | lowest;
      if constexpr (!Bmi) lower &= -lowest;
      if constexpr (Noise > 0) {
        U16 error{};
        get(error, parts.errors + group);
        lower |= (error >> (8 * half) & 15U) << Noise | field >> (16U - Noise);
        lower = (lower - bias) * inverse;
      }
      U32 upper{};
      get(upper, parts.upper_halves + 2 * at);
      put(values + 4 * at, upper << 16U | (reinterpret_cast<U32>(lower) & kLower16));
      put(values + 4 * at + 32, (upper & kUpper16) | reinterpret_cast<U32>(lower) >> 16U);
    }
  }
}

template <std::uint16_t Noise, bool Bmi>
void join_as(Parts<const std::uint8_t> parts, std::uint16_t divisor,
             std::span<std::uint8_t> values) noexcept {
  Quads quads;  // NOLINT(*-member-init): It is written before it is read.
  std::array<std::uint8_t, 4 * kTileValues> last{};
  alignas(32) LowestBits lowest_bits{};
  std::uint64_t position = 0;
  for (std::size_t at = 0; at < values.size(); at += last.size(), advance(parts, kTileValues)) {
    const std::size_t bytes = std::min(last.size(), values.size() - at);
    const std::size_t n = in_whole_groups(bytes / 4);
    locate_fields<Noise, Bmi>(parts.counts, n, quads, lowest_bits);
    for (std::size_t first = 0; first < n / 4; first += 8) {
      GRADWIRE_UNROLL
      for (std::size_t i = 0; i < 8; ++i) {
        const std::uint8_t* const source = parts.bits + position / 8;
        std::uint64_t bits = load<std::uint64_t>(source) >> position % 8;
        const std::uint64_t length = length_of<Bmi>(quads, first + i);
        if (Noise == 0 && length > 57) [[unlikely]]
          bits |= std::uint64_t{source[8]} << 1U << (63 - position % 8);
        if constexpr (Bmi) bits = deposit_bits(bits, quads.masks[first + i]);
        quads.bits[first + i] = bits;
        position += length;
      }
    }
    join_tile<Noise, Bmi>(parts, quads, lowest_bits, n, divisor,
                          bytes < 4 * n ? last.data() : &values[at]);
    if (bytes < 4 * n) std::memcpy(&values[at], last.data(), bytes);
  }
}

/// Calls `kernel` for this CPU, with noise_bits(divisor) as its first template argument.
template <std::uint16_t Noise = 0>
auto with_noise_bits(unsigned divisor, const auto& kernel) {
  if constexpr (Noise < noise_bits(kMaxDivisor)) {
    if (Noise < noise_bits(divisor))
      return with_noise_bits<std::max(Noise + 1, 2)>(divisor, kernel);
  }
#ifdef GRADWIRE_HAS_AVX2
  if (simd::has_fast_deposit())
    return simd::dispatch([&] { return kernel.template operator()<Noise, true>(); });
#endif
  return simd::dispatch([&] { return kernel.template operator()<Noise, false>(); });
}

}  // namespace

std::size_t split_values(ByteSpan values, unsigned divisor, Parts<std::uint8_t> parts) noexcept {
  return with_noise_bits(divisor, [&]<std::uint16_t Noise, bool Bmi> {
    return split_as<Noise, Bmi>(values, static_cast<std::uint16_t>(divisor), parts);
  });
}

std::optional<std::size_t> packed_bytes(ByteSpan counts, unsigned divisor) noexcept {
  return simd::dispatch([counts, noise = noise_bits(divisor)]() -> std::optional<std::size_t> {
    std::uint8_t largest = 0;
    int bits = 0;
    for (const std::uint8_t count : counts) {
      largest = std::max(largest, count);
      // Compilers turn this form into a sum of absolute differences, which is one instruction.
      bits += std::abs(count - std::min<std::uint8_t>(count, 1));
    }
    if (largest > 16 - error_bits(noise)) return std::nullopt;
    return (static_cast<std::size_t>(bits) + noise * counts.size() + 7) / 8;
  });
}

void join_values(Parts<const std::uint8_t> parts, unsigned divisor,
                 std::span<std::uint8_t> values) noexcept {
  with_noise_bits(divisor, [&]<std::uint16_t Noise, bool Bmi> {
    join_as<Noise, Bmi>(parts, static_cast<std::uint16_t>(divisor), values);
  });
}

}  // namespace gradwire::lossless::sums
