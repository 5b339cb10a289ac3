#include "lossless/hybrid_huffman/symbols.h"

#include <algorithm>

#include "base/match.h"
#include "base/simd/simd.h"
#include "lossless/hybrid_huffman/group_kernels.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

constexpr std::uint8_t kEscape = kSymbols - 1;

/// Returns the symbol of the residual 0. Differences between neighbors are symmetric, so they get
/// -7 to +7. But exponents fall further below their mean than they rise above it: -9 to +5.
constexpr std::uint8_t exact_symbol(Predictor predictor) noexcept {
  return predictor == Predictor::previous ? 7 : 9;
}

}  // namespace

void to_symbols(Predictor predictor, ByteSpan residuals, std::uint8_t* symbols) {
  simd::dispatch([=, exact = exact_symbol(predictor)] {
    // A residual below the lowest symbol wraps around to a large byte, and so becomes an escape
    // too.
    std::ranges::transform(residuals, symbols, [exact](std::uint8_t residual) {
      return std::min(static_cast<std::uint8_t>(residual + exact), kEscape);
    });
  });
}

void write_escapes(ByteSpan symbols, const std::uint8_t* residuals, ByteWriter& out) {
  for_each_match(symbols.data(), symbols.size(), kEscape,
                 [&](std::size_t i) { out.u8(residuals[i]); });
}

void to_residuals(Predictor predictor, ByteSpan symbols, ByteReader& escapes,
                  std::uint8_t* residuals) {
  simd::dispatch([=, exact = exact_symbol(predictor)] {
    std::ranges::transform(symbols, residuals, [exact](std::uint8_t symbol) {
      return static_cast<std::uint8_t>(symbol - exact);
    });
  });
  for_each_match(symbols.data(), symbols.size(), kEscape,
                 [&](std::size_t i) { residuals[i] = escapes.u8("escapes"); });
}

SymbolCounts count_symbols(ByteSpan symbols, std::size_t stride) {
  const std::size_t groups = symbols.size() / kGroupValues;
  SymbolCounts counts = count_groups(symbols.data(), groups, stride);
  for (const std::uint8_t symbol : symbols.subspan(groups * kGroupValues)) ++counts[symbol];
  return counts;
}

}  // namespace gradwire::lossless::hybrid_huffman
