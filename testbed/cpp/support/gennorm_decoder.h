// Decodes a quantiser's symbols directly. The library decodes bodies instead (lossy/codec).
#pragma once

#include <algorithm>
#include <cmath>

#include "base/buckets.h"
#include "base/fail.h"
#include "base/numeric/gennorm.h"
#include "methods/gennorm/gennorm.h"
#include "methods/gennorm/loops.h"
#include "methods/gennorm/scales.h"

namespace gradwire::lossy {

namespace gennorm_decoder {

constexpr auto kCorrupt = ErrorKind::corrupt;

inline void check_scales(std::span<const float> scales, const GennormOptions& options,
                         std::size_t n) {
  const std::size_t step = options.bucket_values == 0 ? n : options.bucket_values;
  const std::size_t expected = n == 0 ? 0 : n / step + (n % step != 0 ? 1 : 0);
  if (scales.size() != expected)
    fail(kCorrupt, "gennorm: {} scales for {} values, {} expected", scales.size(), n, expected);
  for (std::size_t i = 0; i < scales.size(); ++i)
    if (!(scales[i] >= 0 && std::isfinite(scales[i])))
      fail(kCorrupt, "gennorm: scale {} is {}; it must be finite and not negative", i, scales[i]);
}

/// The values. `out` has one place a symbol. Throws corrupt if sizes, scales, model or symbols are
/// not what the options allow.
inline void dequantise(const GennormSymbols& quantised, const GennormOptions& options,
                       std::span<float> out) {
  check_options(options);
  const std::vector<std::uint8_t>& symbols = quantised.symbols;
  if (out.size() != symbols.size())
    fail(kCorrupt, "gennorm: {} symbols for {} values", symbols.size(), out.size());
  check_scales(quantised.scales, options, symbols.size());
  if (symbols.empty()) return;
  if (const unsigned most = *std::ranges::max_element(symbols); most >= alphabet(options))
    fail(kCorrupt, "gennorm: symbol {} found, the largest allowed is {}", most,
         alphabet(options) - 1);
  const std::shared_ptr<const Levels> levels = levels_of(options, quantised.model.level_row);
  for_each_bucket(symbols.size(), options.bucket_values,
                  [&](std::size_t bucket, std::size_t at, std::size_t n) {
                    from_levels(symbols.data() + at, n, *levels, quantised.scales[bucket],
                                out.data() + at);
                  });
}

}  // namespace gennorm_decoder

using gennorm_decoder::dequantise;

}  // namespace gradwire::lossy
