#include <array>
#include <bit>
#include <cstring>

#include "base/bytes.h"
#include "base/simd/unroll.h"
#include "base/simd/vector.h"
#include "stages/cascade/kernels.h"

namespace gradwire::cascade {

#ifdef GRADWIRE_VECTOR
namespace vectorized {
namespace {

using vec::splat;
using vec::Vec;

/// For each byte, the positions of its set bits.
alignas(64) constexpr auto kPositions = [] {
  std::array<std::uint8_t, 257 * 8> table{};
  for (std::size_t bits = 0; bits < 256; ++bits) {
    std::size_t at = 8 * bits;
    for (std::uint8_t i = 0; i < 8; ++i) {
      if ((bits >> i & 1U) != 0) table[at++] = i;
    }
  }
  return table;
}();

/// Copies those of 32 bytes whose bit is set; returns the end of the output. Callers obtain `bits`
/// one iteration early: where speculative store bypass is disabled, as in many virtual machines,
/// every later load waits until these store addresses are known.
GRADWIRE_VECTOR inline std::uint8_t* keep(const std::uint8_t* src, std::uint32_t bits,
                                          std::uint8_t* dst) {
  GRADWIRE_UNROLL
  for (unsigned k = 0; k < 32; k += 8) {
    const std::size_t eight = bits >> k & 255U;
    vec::shuffle8(src + k, &kPositions[8 * eight], dst);
    dst += std::popcount(eight);
  }
  return dst;
}

/// The bits of the first min(n, 32) symbols.
constexpr std::uint32_t first_bits(std::size_t n) { return n < 32 ? (1U << n) - 1 : ~0U; }

using Quarters = std::array<std::uint32_t, 4>;

/// Writes the codes of a group and returns the bits of its deferred symbols.
template <bool Full>
GRADWIRE_VECTOR inline Quarters encode_group(const std::uint8_t* src, std::size_t n,
                                             const std::array<Vec, 3>& values,
                                             std::uint8_t* codes) {
  Quarters deferred{};
  const std::size_t stride = code_bytes(n);
  Vec inverted = splat(0);
  GRADWIRE_UNROLL
  for (std::size_t k = 0; k < 4; ++k) {
    Vec symbols = vec::load(src + k * stride);
    if constexpr (!Full) {
      const std::size_t left = n - std::min(n, k * stride);
      symbols = select(vec::first_bytes(std::min(left, stride)), symbols, values[0]);
    }
    const Vec first = equal(symbols, values[0]);
    const Vec high = first | equal(symbols, values[1]);
    const Vec low = first | equal(symbols, values[2]);
    // A set mask byte is -1, so each line shifts in one bit.
    inverted = inverted + inverted - high;
    inverted = inverted + inverted - low;
    deferred[k] = ~to_bits(high | low);
  }
  vec::store(codes, inverted ^ splat(255));
  return deferred;
}

GRADWIRE_VECTOR inline std::uint8_t* keep_group(const std::uint8_t* src, std::size_t stride,
                                                const Quarters& bits, std::uint8_t* dst) {
  GRADWIRE_UNROLL
  for (std::size_t k = 0; k < 4; ++k) dst = keep(src + k * stride, bits[k], dst);
  return dst;
}

GRADWIRE_VECTOR [[gnu::flatten]] std::size_t encode_tier(const std::uint8_t* src, std::size_t n,
                                                         const std::uint8_t* values,
                                                         std::uint8_t* codes, std::uint8_t* rest,
                                                         Prefetcher& ahead) {
  const std::array<Vec, 3> named{splat(values[0]), splat(values[1]), splat(values[2])};
  Prefetcher local = ahead;  // stays in registers, whereas byte stores may alias `ahead`
  std::uint8_t* end = rest;
  const std::size_t whole = n / kGroup * kGroup;
  if (whole > 0) {
    Quarters bits = encode_group<true>(src, kGroup, named, codes);
    for (std::size_t i = 0; i < whole; i += kGroup) {
      // The last iteration codes padding, or the tail that is coded again below.
      const Quarters next = encode_group<true>(src + i + kGroup, kGroup, named, codes + i / 4 + 32);
      local.step();
      end = keep_group(src + i, kGroup / 4, bits, end);
      bits = next;
    }
  }
  if (n > whole) {
    const Quarters bits = encode_group<false>(src + whole, n - whole, named, codes + whole / 4);
    end = keep_group(src + whole, code_bytes(n - whole), bits, end);
  }
  ahead = local;
  return end - rest;
}

GRADWIRE_VECTOR inline const std::uint8_t* decode_group(Vec codes, std::size_t stride, Vec named,
                                                        const std::uint8_t* rest,
                                                        std::uint8_t* dst) {
  // A position within a half fits a nibble, so one prefix sum serves two quarters of the group.
  const Vec deferred = codes & shift_right(codes, 1);
  const Vec even = prefix_sum(shift_right(deferred, 2) & splat(0x11));
  const Vec odd = prefix_sum(deferred & splat(0x11));
  GRADWIRE_UNROLL
  for (int k = 0; k < 4; ++k) {
    const Vec code = shift_right(codes, 6 - 2 * k) & splat(3);
    const Vec position = shift_right(k % 2 == 0 ? even : odd, k < 2 ? 4 : 0) & splat(15);
    const Vec mask = equal(code, splat(kDeferred));
    vec::store(dst + k * stride,
               select(mask, lookup(consume(rest, mask), position), lookup(named, code)));
  }
  return rest;
}

GRADWIRE_VECTOR bool decode_tier(const std::uint8_t* codes, std::size_t n,
                                 const std::uint8_t* values, const std::uint8_t* rest,
                                 std::size_t m, std::uint8_t* dst, Prefetcher& ahead) {
  const Vec named =
      vec::splat32(values[0] | unsigned{values[1]} << 8U | unsigned{values[2]} << 16U);
  const std::uint8_t* const end = rest + m;
  Prefetcher local = ahead;
  for (; n >= kGroup; n -= kGroup, dst += kGroup, codes += kGroup / 4) {
    local.step();
    rest = decode_group(vec::load(codes), kGroup / 4, named, rest, dst);
    if (rest > end) return false;  // one group cannot read past the padding
  }
  if (n > 0) {
    const std::size_t stride = code_bytes(n);
    const Vec last = vec::load_halves(codes, codes + (stride > 16 ? 16 : 0));
    rest = decode_group(last & vec::first_bytes(stride), stride, named, rest, dst);
  }
  ahead = local;
  return rest == end;
}

GRADWIRE_VECTOR inline std::uint32_t unequal_bits(const std::uint8_t* src, std::uint8_t mask,
                                                  std::uint8_t value) {
  return ~to_bits(equal(vec::load(src) & splat(mask), splat(value)));
}

GRADWIRE_VECTOR std::size_t mark(const std::uint8_t* src, std::size_t n, std::uint8_t mask,
                                 std::uint8_t value, std::uint8_t* bitmap) {
  std::size_t count = 0;
  for (std::size_t i = 0; i < n / 32; ++i) {
    const std::uint32_t bits = unequal_bits(src + 32 * i, mask, value);
    store(bitmap + 4 * i, bits);
    count += std::popcount(bits);
  }
  if (n % 32 == 0) return count;
  const std::uint32_t bits = unequal_bits(src + n / 32 * 32, mask, value) & first_bits(n % 32);
  store(bitmap + n / 32 * 4, bits);
  return count + std::popcount(bits);
}

/// Rows of zeros make long runs of equal bits, which compact and expand skip or copy whole.
GRADWIRE_VECTOR inline bool is_run(std::uint64_t first, std::uint64_t second) {
  return ((first ^ second) | ((first + 1) >> 1U)) == 0;
}

GRADWIRE_VECTOR inline void copy_group(const std::uint8_t* src, std::uint8_t* dst) {
  for (std::size_t k = 0; k < kGroup; k += 32) vec::store(dst + k, vec::load(src + k));
}

GRADWIRE_VECTOR [[gnu::flatten]] void compact(const std::uint8_t* src, std::size_t n,
                                              const std::uint8_t* bitmap, bool bit,
                                              std::uint8_t* dst, Prefetcher& ahead) {
  const std::uint64_t flip = bit ? 0 : ~std::uint64_t{0};
  std::array next{load<std::uint64_t>(bitmap), load<std::uint64_t>(bitmap + 8)};
  std::size_t i = 0;
  Prefetcher local = ahead;
  for (; i + kGroup <= n; i += kGroup) {
    local.step();
    const std::uint64_t a = next[0] ^ flip;
    const std::uint64_t b = next[1] ^ flip;
    next = {load<std::uint64_t>(bitmap + i / 8 + 16), load<std::uint64_t>(bitmap + i / 8 + 24)};
    if (!is_run(a, b)) {
      dst = keep_group(src + i, 32,
                       {
                           static_cast<std::uint32_t>(a),
                           static_cast<std::uint32_t>(a >> 32U),
                           static_cast<std::uint32_t>(b),
                           static_cast<std::uint32_t>(b >> 32U),
                       },
                       dst);
    } else if (a != 0) {
      copy_group(src + i, dst);
      dst += kGroup;
    }
  }
  ahead = local;
  for (; i < n; i += 32) {
    const auto bits = static_cast<std::uint32_t>(load<std::uint32_t>(bitmap + i / 8) ^ flip);
    dst = keep(src + i, bits & first_bits(n - i), dst);
  }
}

GRADWIRE_VECTOR inline void spread(const std::uint8_t*& src, std::uint32_t bits,
                                   std::uint8_t* dst) {
  const Vec mask = vec::to_mask(bits);
  const Vec packed = vec::load_halves(src, src + std::popcount(bits << 16U));
  src += std::popcount(bits);
  vec::store(dst, select(mask, lookup(packed, prefix_sum(mask & splat(1))), vec::load(dst)));
}

GRADWIRE_VECTOR void expand(const std::uint8_t* src, std::size_t n, const std::uint8_t* bitmap,
                            bool bit, std::uint8_t* dst, Prefetcher& ahead) {
  const std::uint32_t flip = bit ? 0 : ~0U;
  std::size_t i = 0;
  Prefetcher local = ahead;
  for (; i + kGroup <= n; i += kGroup) {
    local.step();
    const std::uint8_t* const bits = bitmap + i / 8;
    if (!is_run(load<std::uint64_t>(bits), load<std::uint64_t>(bits + 8))) {
      GRADWIRE_UNROLL
      for (std::size_t k = 0; k < 4; ++k)
        spread(src, load<std::uint32_t>(bits + 4 * k) ^ flip, dst + i + 32 * k);
    } else if (load<std::uint32_t>(bits) != flip) {
      copy_group(src, dst + i);
      src += kGroup;
    }
  }
  ahead = local;
  for (; i < n; i += 32)
    spread(src, (load<std::uint32_t>(bitmap + i / 8) ^ flip) & first_bits(n - i), dst + i);
}

GRADWIRE_VECTOR void deposit(const std::uint8_t* bitmap, std::size_t n, std::uint8_t mask,
                             std::uint8_t* dst) {
  for (std::size_t i = 0; i < n; i += 32)
    vec::store(dst + i, vec::load(dst + i) |
                            (vec::to_mask(load<std::uint32_t>(bitmap + i / 8)) & splat(mask)));
}

constexpr Kernels kTable{
    .encode_tier = encode_tier,
    .decode_tier = decode_tier,
    .mark = mark,
    .compact = compact,
    .expand = expand,
    .deposit = deposit,
};

}  // namespace
}  // namespace vectorized
#endif

const Kernels& kernels() noexcept {
#ifdef GRADWIRE_VECTOR
  if (simd::target() != simd::Target::scalar) return vectorized::kTable;
#endif
  return scalar_kernels();
}

}  // namespace gradwire::cascade
