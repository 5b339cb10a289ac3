#include "exchange/exact/addition.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <type_traits>

#include "base/number.h"
#include "base/per_thread.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"

namespace gradwire::exchange {
namespace {

constexpr std::size_t kBlock = 512;  ///< elements whose sums are kept on the stack

template <typename Wide>
Wide factor_of(const AdditionRule& rule) noexcept {
  return rule.mean ? Wide{1} / static_cast<Wide>(rule.world) : Wide{1};
}

/// How one run of elements is added: arrays in the order of addition, all from the run's start.
template <typename Type>
struct Run {
  std::span<const std::uint8_t* const> values;
  bool round_each;  ///< each value and each sum, to the type
  typename Type::Wide factor;
  bool starts_scaled = false;                   ///< the first array is a partial sum
  bool starts_wide = false, ends_wide = false;  ///< it, or the result, is of the wider type
  typename Type::Wide of_sum = 1;               ///< it multiplies the rounded sum of a pair

  using Wide = typename Type::Wide;
  Wide first(std::size_t i) const {
    if (starts_wide) return load<Wide>(values[0] + i * sizeof(Wide));
    return starts_scaled ? Type::load(values[0] + i * Type::kBytes) : scaled(values[0], i);
  }
  auto scaled(const std::uint8_t* value, std::size_t i) const {
    const auto wide = Type::load(value + i * Type::kBytes);
    return factor != 1 ? Type::round(wide * factor) : wide;
  }
  auto rounded(typename Type::Wide sum) const { return round_each ? Type::round(sum) : sum; }
};

/// The sums of n <= kBlock elements from `begin` on. True if one of them is NaN.
template <typename Type>
bool add_block(const Run<Type>& given, std::size_t begin, std::size_t n,
               typename Type::Wide* sums) {
  const Run<Type> run = given;  // not reached by what is written
  const std::uint8_t* value = run.values[0];
  if (run.starts_wide) {
    std::memcpy(sums, value + begin * sizeof *sums, n * sizeof *sums);
  } else if (run.starts_scaled) {
    for (std::size_t i = 0; i < n; ++i) sums[i] = Type::load(value + (begin + i) * Type::kBytes);
  } else {
    for (std::size_t i = 0; i < n; ++i) sums[i] = run.scaled(value, begin + i);
  }
  for (std::size_t k = 1; k < run.values.size(); ++k) {
    value = run.values[k];
    for (std::size_t i = 0; i < n; ++i)
      sums[i] = run.rounded(sums[i] + run.scaled(value, begin + i));
  }
  unsigned nan = 0;
  for (std::size_t i = 0; i < n; ++i) nan |= sums[i] != sums[i] ? 1u : 0u;
  return nan != 0;
}

/// The same for blocks with a NaN in them.
template <typename Type>
void add_block_carefully(const Run<Type>& run, std::size_t begin, std::size_t n,
                         typename Type::Wide* sums) {
  for (std::size_t i = 0; i < n; ++i) {
    sums[i] = run.first(begin + i);
    for (std::size_t k = 1; k < run.values.size(); ++k)
      sums[i] = run.rounded(add_carefully<Type>(sums[i], run.scaled(run.values[k], begin + i)));
  }
}

/// Two ranks' sums of n elements in one pass. `out` may be `a` or `b`, so its old bytes are saved
/// to `old`. False if they have to be restored for the general path. The factor is that of the
/// terms, or with kOfSum that of their rounded sum.
template <bool kOfSum, typename Type>
bool add_pair(Type /*type*/, const std::uint8_t* a, const std::uint8_t* b,
              typename Type::Wide factor, std::size_t n, std::uint8_t* out, std::uint8_t* old) {
  using Word = std::conditional_t<Type::kBytes == 2, std::uint16_t, typename Type::Bits>;
  unsigned nan = 0;
  GRADWIRE_INDEPENDENT
  for (std::size_t i = 0; i < n; ++i) {
    const std::size_t at = i * Type::kBytes;
    const auto x = Type::load(a + at);
    const auto y = Type::load(b + at);
    const auto sum =
        kOfSum ? Type::round(x + y) * factor : Type::round(x * factor) + Type::round(y * factor);
    nan |= sum != sum ? ~0u : 0u;
    store(old + at, load<Word>(out + at));
    Type::store(out + at, sum);
  }
  return nan == 0;
}

/// Takes two elements per 32-bit word, which needs no widening, so n is even. The factor is a power
/// of 2, so a product needs rounding only if it is subnormal, which is left to the general path.
template <bool kOfSum>
bool add_pair(BF16 /*type*/, const std::uint8_t* a, const std::uint8_t* b, float factor,
              std::size_t n, std::uint8_t* out, std::uint8_t* old) {
  constexpr std::uint32_t kHigh = 0xffff0000;
  std::uint32_t inexact = 0;
  const auto times = [&](std::uint32_t bits) {
    const auto product = std::bit_cast<std::uint32_t>(std::bit_cast<float>(bits) * factor);
    inexact |= product;
    return product;
  };
  const auto add = [&](std::uint32_t x, std::uint32_t y) {
    return std::bit_cast<float>(kOfSum ? x : times(x)) +
           std::bit_cast<float>(kOfSum ? y : times(y));
  };
  const auto round = [&](float sum) {
    const auto bits = std::bit_cast<std::uint32_t>(sum);
    const std::uint32_t rounded = bits + 0x7fff + (bits >> 16 & 1);
    return kOfSum ? times(rounded & kHigh) : rounded;
  };
  const std::size_t words = n / 2;  // UBSan's check of a division would displace the pragma.
  GRADWIRE_INDEPENDENT
  for (std::size_t i = 0; i < words; ++i) {
    const auto x = load<std::uint32_t>(a + 4 * i), y = load<std::uint32_t>(b + 4 * i);
    const float low = add(x << 16, y << 16), high = add(x & kHigh, y & kHigh);
    inexact |= std::isunordered(low, high) ? ~0u : 0u;
    store(old + 4 * i, load<std::uint32_t>(out + 4 * i));
    store(out + 4 * i, round(low) >> 16 | (round(high) & kHigh));
  }
  return (inexact & ~kHigh) == 0;
}

template <typename Type>
void add_run(const Run<Type>& run, std::size_t first, std::size_t end, std::uint8_t* out) {
  constexpr std::size_t kPrefetchBytes = 4096;
  const bool is_pair = run.values.size() == 2 && !run.starts_scaled && !run.ends_wide;
  simd::dispatch([=] {
    alignas(32) typename Type::Wide sums[kBlock];
    alignas(32) std::uint8_t old[kBlock * Type::kBytes];
    for (std::size_t begin = first; begin < end; begin += kBlock) {
      const std::size_t n = std::min(kBlock, end - begin), at = begin * Type::kBytes;
      fetch_ahead(out + at, n * Type::kBytes, kPrefetchBytes);
      if (is_pair && n % 2 == 0) {
        const std::uint8_t* const a = run.values[0] + at;
        const std::uint8_t* const b = run.values[1] + at;
        if (run.of_sum != 1 ? add_pair<true>(Type(), a, b, run.of_sum, n, out + at, old)
                            : add_pair<false>(Type(), a, b, run.factor, n, out + at, old))
          continue;
        std::memcpy(out + at, old, n * Type::kBytes);
      }
      if (add_block(run, begin, n, sums)) add_block_carefully(run, begin, n, sums);
      if (run.ends_wide) {
        std::memcpy(out + begin * sizeof *sums, sums, n * sizeof *sums);
        continue;
      }
      if (const auto factor = run.of_sum; factor != 1)
        for (std::size_t i = 0; i < n; ++i) sums[i] = Type::round(sums[i]) * factor;
      std::uint8_t* const to = out + at;
      for (std::size_t i = 0; i < n; ++i) Type::store(to + i * Type::kBytes, sums[i]);
    }
  });
}

template <typename Type>
void add_in_ring_order(const AdditionRule& rule, std::uint64_t first,
                       std::span<const std::uint8_t* const> values, std::size_t n,
                       std::uint8_t* out) {
  const std::uint64_t chunk =
      std::max<std::uint64_t>(gloo_chunk_elements(rule.dtype, rule.bucket_elements, rule.world), 1);
  struct Ordered : std::vector<const std::uint8_t*> {};
  auto& ordered = per_thread<Ordered>();  // this runs once per 8 KiB
  ordered.resize(rule.world);
  for (std::size_t begin = 0; begin < n;) {
    const std::uint64_t c = (first + begin) / chunk;
    const auto end = static_cast<std::size_t>(std::min<std::uint64_t>(n, (c + 1) * chunk - first));
    for (unsigned k = 0; k < rule.world; ++k)
      ordered[k] = values[(c + 2 * std::uint64_t{rule.world} - 1 - k) % rule.world];
    add_run<Type>({ordered, true, factor_of<typename Type::Wide>(rule)}, begin, end, out);
    begin = end;
  }
}

}  // namespace

std::uint64_t gloo_chunk_elements(DType dtype, std::uint64_t n, unsigned world) noexcept {
  const std::uint64_t width = element_size(dtype);
  const std::uint64_t bytes = n * width;
  const std::uint64_t cap = (std::uint64_t{1} << 20) / width * width;
  const std::uint64_t least =
      std::max<std::uint64_t>((bytes + cap - 1) / cap, 2 * std::uint64_t{world});
  const std::uint64_t segments = (least + world - 1) / world * world;
  const std::uint64_t segment = ((bytes + segments - 1) / segments + width - 1) / width;
  return segment * segments / world;
}

void add_values(const AdditionRule& rule, std::uint64_t first,
                std::span<const std::uint8_t* const> values, std::size_t n, std::uint8_t* out) {
  if (values.size() == 1) {
    std::memmove(out, values[0], n * element_size(rule.dtype));
    return;
  }
  with_number(rule.dtype, [&](auto type) {
    using Type = decltype(type);
    if (rule.order == SumOrder::gloo) return add_in_ring_order<Type>(rule, first, values, n, out);
    add_run<Type>({values, false, 1}, 0, n, out);
  });
}

void add_and_scale(const AdditionRule& rule, std::uint64_t first,
                   std::span<const std::uint8_t* const> values, std::size_t n, std::uint8_t* out) {
  if (values.size() != 2 || rule.order == SumOrder::gloo || !std::has_single_bit(rule.world)) {
    add_values(rule, first, values, n, out);
    scale(rule, out, n);
    return;
  }
  with_number(rule.dtype, [&](auto type) {
    using Type = decltype(type);
    const auto factor = factor_of<typename Type::Wide>(rule);
    const Run<Type> run{.values = values, .round_each = false, .factor = 1, .of_sum = factor};
    add_run(run, 0, n, out);
  });
}

DType partial_dtype(const AdditionRule& rule) noexcept {
  return rule.order == SumOrder::rank && rule.dtype != DType::f64 ? DType::f32 : rule.dtype;
}

void add_in_order(const AdditionRule& rule, ChainLink link,
                  std::span<const std::uint8_t* const> values, std::size_t n, std::uint8_t* out) {
  const bool is_gloo = rule.order == SumOrder::gloo, is_wide = partial_dtype(rule) != rule.dtype;
  with_number(rule.dtype, [&](auto type) {
    using Type = decltype(type);
    const auto factor = is_gloo ? factor_of<typename Type::Wide>(rule) : 1;
    add_run<Type>({values, is_gloo, factor, link.continues && (factor != 1 || is_wide),
                   link.continues && is_wide, !link.ends && is_wide},
                  0, n, out);
  });
}

void multiply(DType dtype, std::span<std::uint8_t> values, double factor) {
  with_number(dtype, [&](auto type) {
    using Type = decltype(type);
    simd::dispatch([=] {
      // Copies, which no store can reach: else the loop is not vectorized.
      std::uint8_t* const data = values.data();
      const std::size_t n = values.size() / Type::kBytes;
      const auto wide = static_cast<typename Type::Wide>(factor);
      for (std::size_t i = 0; i < n; ++i)
        Type::store(data + i * Type::kBytes, Type::load(data + i * Type::kBytes) * wide);
    });
  });
}

void scale(const AdditionRule& rule, std::uint8_t* values, std::size_t n) {
  if (rule.order == SumOrder::gloo || !rule.mean || rule.world == 1) return;
  const double factor = rule.dtype == DType::f64 ? factor_of<double>(rule) : factor_of<float>(rule);
  multiply(rule.dtype, {values, n * element_size(rule.dtype)}, factor);
}

}  // namespace gradwire::exchange
