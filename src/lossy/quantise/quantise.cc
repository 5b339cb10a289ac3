#include "lossy/quantise/quantise.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "base/buckets.h"
#include "base/numeric/magnitude.h"
#include "base/threads/split.h"
#include "lossy/quantise/levels.h"
#include "lossy/quantise/narrow.h"
#include "lossy/quantise/scales.h"

namespace gradwire::lossy {
namespace {

using enum QuantiserKind;

float to_scale(double scale) noexcept {
  return static_cast<float>(std::min<double>(scale, std::numeric_limits<float>::max()));
}

/// The scale of one bucket; not finite if a value is not.
float measure_bucket(const float* values, std::size_t n, const QuantiseOptions& options) noexcept {
  const auto count = static_cast<double>(n);
  const auto largest = std::bit_cast<float>(largest_magnitude_bits({values, n}));
  if (!std::isfinite(largest)) return largest;
  switch (options.kind) {
    case uniform:
      return options.norm == Norm::max ? largest : to_scale(std::sqrt(sum_of_squares(values, n)));
    case sign:
      return to_scale(options.norm == Norm::l1 ? sum_of_magnitudes(values, n) / count
                                               : std::sqrt(sum_of_squares(values, n) / count));
    case ternary:
      if (options.clip_deviations == 0) return largest;
      return to_scale(std::min(
          double{largest}, options.clip_deviations * std::sqrt(sum_of_squares(values, n) / count)));
    default:
      return largest;
  }
}

template <typename Symbol>
std::vector<Symbol>& symbols_of(Quantised& out) {
  if (!std::holds_alternative<std::vector<Symbol>>(out.symbols))
    out.symbols.template emplace<std::vector<Symbol>>();
  return std::get<std::vector<Symbol>>(out.symbols);
}

/// A bucket's scale is found just before its symbols, so that memory is read once.
/// False if a scale is not finite.
template <typename Symbol>
bool quantise_levels(std::span<const float> values, const QuantiseOptions& options,
                     const Draws& draws, Quantised& out) {
  std::atomic<bool> is_finite = true;
  std::vector<Symbol>& symbols = symbols_of<Symbol>(out);
  symbols.resize(values.size());
  const bool is_uniform = options.kind == uniform;
  const auto levels = is_uniform ? static_cast<std::int32_t>(options.levels) : 1;
  const bool random = !is_uniform || options.rounding == Rounding::random;
  const auto code_bucket = [&](std::size_t bucket, std::size_t at, std::size_t n) {
    const float scale = measure_bucket(values.data() + at, n, options);
    out.scales[bucket] = scale;
    if (!std::isfinite(scale)) {
      is_finite = false;
      return;
    }
    for_each_key(draws, at, n,
                 [&](std::size_t begin, std::size_t m, const RandomKey& key, std::uint32_t first) {
                   to_levels(values.data() + begin, {m, scale, levels, random, key, first},
                             symbols.data() + begin);
                 });
  };
  const std::size_t width = options.bucket_values;
  split_range(values.size(), width, width == 0 ? 1 : threads_for(values.size()),
              [&](std::size_t first, std::size_t last, std::size_t /*part*/) {
                const std::size_t skipped = width == 0 ? 0 : first / width;
                for_each_bucket(last - first, width,
                                [&](std::size_t bucket, std::size_t at, std::size_t n) {
                                  code_bucket(skipped + bucket, first + at, n);
                                });
              });
  return is_finite;
}

bool fill_levels(std::span<const float> values, const QuantiseOptions& options, const Draws& draws,
                 Quantised& out) {
  if (options.kind == uniform && options.levels > 127)
    return quantise_levels<std::uint16_t>(values, options, draws, out);
  return quantise_levels<std::uint8_t>(values, options, draws, out);
}

void quantise_octets(std::span<const float> values, const QuantiseOptions& options,
                     Quantised& out) {
  std::vector<std::uint8_t>& symbols = symbols_of<std::uint8_t>(out);
  symbols.resize(values.size());
  const auto encode = options.kind == e4m3 ? to_e4m3 : to_e5m2;
  for_each_bucket(values.size(), options.bucket_values,
                  [&](std::size_t bucket, std::size_t at, std::size_t n) {
                    encode(values.data() + at, n, out.scales[bucket], symbols.data() + at);
                  });
}

void quantise_words(std::span<const float> values, const QuantiseOptions& options,
                    const Draws& draws, Quantised& out) {
  std::vector<std::uint16_t>& symbols = symbols_of<std::uint16_t>(out);
  symbols.resize(values.size());
  if (options.kind == bf16) return to_bf16(values.data(), values.size(), symbols.data());
  if (options.kind == f16) return to_f16(values.data(), values.size(), symbols.data());
  for_each_key(draws, 0, values.size(),
               [&](std::size_t at, std::size_t n, const RandomKey& key, std::uint32_t first) {
                 to_powers(values.data() + at, n, key, first, symbols.data() + at);
               });
}

/// Symbols of finite values, with the scales that `out` has. Not for uniform and ternary.
void fill_symbols(std::span<const float> values, const QuantiseOptions& options, const Draws& draws,
                  Quantised& out) {
  switch (options.kind) {
    case sign: {
      std::vector<std::uint8_t>& symbols = symbols_of<std::uint8_t>(out);
      symbols.resize(values.size());
      return to_signs(values.data(), values.size(), symbols.data());
    }
    case e4m3:
    case e5m2:
      return quantise_octets(values, options, out);
    default:
      return quantise_words(values, options, draws, out);
  }
}

/// False if a value is NaN or infinite.
bool measure_scales(std::span<const float> values, const QuantiseOptions& options,
                    std::vector<float>& scales) {
  scales.clear();
  if (scale_count(options, values.size()) == 0) return all_finite(values);
  for_each_bucket(values.size(), options.bucket_values,
                  [&](std::size_t, std::size_t at, std::size_t n) {
                    scales.push_back(measure_bucket(values.data() + at, n, options));
                  });
  return std::ranges::all_of(scales, [](float scale) { return std::isfinite(scale); });
}

bool refused(Quantised& out) {
  std::visit([](auto& symbols) { symbols.clear(); }, out.symbols);
  out.scales.clear();
  return false;
}

}  // namespace

std::size_t Quantised::size() const noexcept {
  return std::visit([](const auto& vector) { return vector.size(); }, symbols);
}

bool quantise(std::span<const float> values, const QuantiseOptions& options, const Draws& draws,
              Quantised& out) {
  check_options(options);
  if (options.kind == uniform || options.kind == ternary) {
    out.scales.resize(scale_count(options, values.size()));
    return fill_levels(values, options, draws, out) || refused(out);
  }
  if (!measure_scales(values, options, out.scales)) return refused(out);
  fill_symbols(values, options, draws, out);
  return true;
}

}  // namespace gradwire::lossy
