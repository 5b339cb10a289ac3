// Symbols to values (docs/spec/format.md 11.3).
#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "base/buckets.h"
#include "base/fail.h"
#include "base/numeric/magnitude.h"
#include "base/simd/simd.h"
#include "lossy/codec/body.h"
#include "lossy/codec/elements.h"
#include "lossy/codec/packed.h"
#include "lossy/quantise/levels.h"
#include "lossy/quantise/narrow.h"

namespace gradwire::lossy {
namespace {

/// Symbols lie in bytes of any alignment.
template <typename T>
std::vector<T> aligned(ByteSpan symbols) {
  std::vector<T> words(symbols.size() / sizeof(T));
  if (!words.empty()) std::memcpy(words.data(), symbols.data(), words.size() * sizeof(T));
  return words;
}

/// The scales of a range of values that may begin inside a bucket.
struct RangeScales {
  std::span<const float> all;
  std::size_t bucket, first;

  /// Calls `use(scale, at, n)` for each run of the `count` values that shares a scale.
  template <typename Use>
  void for_each(std::size_t count, const Use& use) const {
    if (bucket == 0) return use(all[0], 0, count);
    for (std::size_t k = first / bucket, at = 0; at < count; ++k) {
      const std::size_t end = std::min(count, (k + 1) * bucket - first);
      use(all[k], at, end - at);
      at = end;
    }
  }
};

/// Times a power of two, of which a double has all: one rounding, and never to an infinity.
void shift_all(float* values, std::size_t n, double power) noexcept {
  constexpr double kLargest = std::numeric_limits<float>::max();
  for (std::size_t i = 0; i < n; ++i) {
    const double value = static_cast<double>(values[i]) * power;
    values[i] = static_cast<float>(std::min(std::max(value, -kLargest), kLargest));
  }
}

void restore_floats(const ValueRule& rule, ByteSpan symbols, std::span<float> values) {
  if (rule.dtype == DType::f32) {
    if (!values.empty()) std::memcpy(values.data(), symbols.data(), symbols.size());
  } else {
    const auto halves = aligned<std::uint16_t>(symbols);
    (rule.dtype == DType::bf16 ? from_bf16 : from_f16)(halves.data(), halves.size(), values.data());
  }
  if (!all_finite(values)) fail(ErrorKind::corrupt, "values: an element that is infinite or NaN");
  if (rule.shift != 0)
    simd::dispatch([&] { shift_all(values.data(), values.size(), std::ldexp(1.0, rule.shift)); });
}

template <typename Symbol>
struct Ends {
  Symbol least, most;
};

/// Without branches, which symbols would have mispredicted.
template <typename Symbol>
Ends<Symbol> ends_of(std::span<const Symbol> symbols) noexcept {
  return simd::dispatch([symbols] {
    Ends<Symbol> ends{symbols[0], symbols[0]};
    for (const Symbol symbol : symbols)
      ends = {std::min(ends.least, symbol), std::max(ends.most, symbol)};
    return ends;
  });
}

template <typename Symbol>
void restore_levels(const ValueRule& rule, std::span<const Symbol> symbols,
                    const RangeScales& scales, std::span<float> values) {
  const LevelMap map{static_cast<std::int32_t>(rule.step), static_cast<std::int32_t>(rule.offset),
                     static_cast<std::int32_t>(rule.levels)};
  const Ends<Symbol> ends = ends_of(symbols);
  const auto level = [&](Symbol symbol) {
    return static_cast<std::int64_t>(rule.step) * symbol - rule.offset;
  };
  if (level(ends.least) < -std::int64_t{rule.levels} || level(ends.most) > rule.levels)
    fail(ErrorKind::corrupt, "values: a level beyond {} of {}", rule.levels, rule.levels);
  scales.for_each(symbols.size(), [&](float scale, std::size_t at, std::size_t n) {
    from_levels(symbols.data() + at, n, map, scale, values.data() + at);
  });
}

/// Whether one of these symbols of 8 bits is no finite number.
bool has_special(DType dtype, ByteSpan symbols) noexcept {
  const std::uint8_t least = dtype == DType::f8_e4m3 ? 0x7f : 0x7c;
  return simd::dispatch([=] {
    std::uint8_t most = 0;
    for (const std::uint8_t symbol : symbols)
      most = std::max(most, static_cast<std::uint8_t>(symbol & 0x7f));
    return most >= least;
  });
}

void restore_octets(const ValueRule& rule, ByteSpan symbols, const RangeScales& scales,
                    std::span<float> values) {
  if (has_special(rule.dtype, symbols))
    fail(ErrorKind::corrupt, "values: a symbol that is infinite or NaN");
  const auto decode = rule.dtype == DType::f8_e4m3 ? from_e4m3 : from_e5m2;
  scales.for_each(symbols.size(), [&](float scale, std::size_t at, std::size_t n) {
    decode(symbols.data() + at, n, scale, values.data() + at);
  });
}

void look_up(const float* table, const std::uint8_t* symbols, std::size_t n, float scale,
             float* values) noexcept {
  constexpr float kLargest = std::numeric_limits<float>::max();
  for (std::size_t i = 0; i < n; ++i)
    values[i] = std::min(std::max(table[symbols[i]] * scale, -kLargest), kLargest);
}

void restore_entries(const ValueRule& rule, ByteSpan symbols, const RangeScales& scales,
                     std::span<float> values) {
  const unsigned largest = ends_of(symbols).most;
  if (largest >= rule.table.size())
    fail(ErrorKind::corrupt, "values: symbol {} found, the table has {} entries", largest,
         rule.table.size());
  scales.for_each(symbols.size(), [&](float scale, std::size_t at, std::size_t n) {
    simd::dispatch(
        [&] { look_up(rule.table.data(), symbols.data() + at, n, scale, values.data() + at); });
  });
}

void restore_block(const ValueRule& rule, ByteSpan symbols, const RangeScales& scales,
                   std::span<float> values) {
  switch (rule.form) {
    case ValueForm::floats:
      return restore_floats(rule, symbols, values);
    case ValueForm::levels:
      if (rule.dtype == DType::u8) return restore_levels(rule, symbols, scales, values);
      return restore_levels<std::uint16_t>(rule, aligned<std::uint16_t>(symbols), scales, values);
    case ValueForm::octets:
      return restore_octets(rule, symbols, scales, values);
    case ValueForm::table:
      return restore_entries(rule, symbols, scales, values);
  }
}

}  // namespace

void check_scales(const ValueRule& rule, std::span<const float> scales, std::size_t n) {
  if (scales.size() != rule.scale_count(n))
    fail(ErrorKind::corrupt, "bucket_scales: {} for {} values, {} expected", scales.size(), n,
         rule.scale_count(n));
  for (std::size_t i = 0; i < scales.size(); ++i)
    if (!(scales[i] >= 0 && std::isfinite(scales[i])))
      fail(ErrorKind::corrupt, "bucket_scales: scale {} is {}; finite ones from 0 are allowed", i,
           scales[i]);
}

std::uint64_t ValueRule::scale_count(std::uint64_t k) const noexcept {
  if (!has_scales() || k == 0) return 0;
  return bucket == 0 ? 1 : (k + bucket - 1) / bucket;
}

void restore_values(const ValueRule& rule, ByteSpan symbols, std::span<const float> scales,
                    std::span<float> values) {
  if (values.empty()) return;
  check_scales(rule, scales, values.size());
  restore_range(rule, {symbols}, scales, 0, values);
}

void restore_range(const ValueRule& rule, const PackedView& symbols, std::span<const float> scales,
                   std::size_t first, std::span<float> values) {
  const std::size_t width = element_size(rule.dtype);
  const unsigned bits = symbols.bits == 0 ? 8 : symbols.bits;
  std::uint8_t unpacked[kCacheBlock];
  for_each_bucket(values.size(), kCacheBlock, [&](std::size_t, std::size_t at, std::size_t n) {
    ByteSpan block = symbols.bytes.subspan(index_bytes((first + at) * width, bits),
                                           index_bytes(n * width, bits));
    if (bits < 8) {
      unpack_indices(block, bits, std::span(unpacked).first(n));
      block = std::span(unpacked).first(n);
    }
    restore_block(rule, block, {scales, static_cast<std::size_t>(rule.bucket), first + at},
                  values.subspan(at, n));
  });
}

void place_values(const Selected& selected, DType dtype, std::span<std::uint8_t> elements) {
  if (selected.all) return from_floats(selected.values, dtype, elements);
  std::ranges::fill(elements, std::uint8_t{0});
  for (std::size_t i = 0; i < selected.values.size(); ++i)
    put_element(selected.values[i], dtype, selected.indices[i], elements.data());
}

}  // namespace gradwire::lossy
