// Counts of symbols and pairs, of a share of them, and of tensors beyond 2^32 elements, which no
// test can afford to make.

#include <bit>
#include <cmath>
#include <numeric>
#include <random>

#include <gtest/gtest.h>

#include "lossless/chunk/histograms.h"
#include "support/targets_testing.h"

namespace gradwire::lossless {
namespace {

TEST(Histograms, CountsOfSmallTensorsAreLeftAlone) {
  Histograms histograms(1);
  histograms.single[0] = {5, 0, UINT32_MAX};
  EXPECT_EQ(histograms.shift(), 0u);
  const auto narrowed = narrow(histograms.single[0], histograms.shift());
  EXPECT_EQ(narrowed[0], 5u);
  EXPECT_EQ(narrowed[1], 0u);
  EXPECT_EQ(narrowed[2], UINT32_MAX);
}

TEST(Histograms, ASymbolThatOccursTwoToThe32TimesIsNotForgotten) {
  Histograms histograms(1);
  histograms.single[0][7] = std::uint64_t{1} << 32;
  histograms.single[0][9] = 1;
  histograms.pairs[3] = std::uint64_t{1} << 31;
  EXPECT_EQ(histograms.shift(), 1u);
  const auto single = narrow(histograms.single[0], 1);
  EXPECT_EQ(single[7], std::uint32_t{1} << 31);
  EXPECT_EQ(single[9], 1u);
  EXPECT_EQ(single[0], 0u);
  EXPECT_EQ(narrow(histograms.pairs, 1)[3], std::uint32_t{1} << 30);
}

TEST(Histograms, CountsOfWorkersAddUpBeyond32Bits) {
  Histograms sum(3), part(3);
  part.single[2][1] = UINT32_MAX;
  part.pairs[255] = UINT32_MAX;
  for (int worker = 0; worker < 10; ++worker) sum.add(part);
  EXPECT_EQ(sum.single[2][1], std::uint64_t{10} * UINT32_MAX);
  EXPECT_EQ(sum.pairs[255], std::uint64_t{10} * UINT32_MAX);
  EXPECT_EQ(sum.shift(), 4u);
}

std::vector<std::uint8_t> some_symbols(std::size_t n) {
  std::vector<std::uint8_t> symbols(n);
  for (std::size_t i = 0; i < n; ++i) symbols[i] = static_cast<std::uint8_t>(i * i % 101 % 16);
  return symbols;
}

TEST(Histograms, CountEverySymbolAndEveryPair) {
  for (const std::size_t n : {0, 1, 2, 7, 2047, 2048, 2049, 5003, 65536}) {
    const auto symbols = some_symbols(n);
    SymbolCounts single{}, pairs{};
    for (std::size_t i = 0; i < n; ++i) ++single[symbols[i]];
    for (std::size_t i = 0; i < n; i += 2)
      ++pairs[symbols[i] | (i + 1 < n ? symbols[i + 1] << 4 : 0)];
    Histograms paired(1), counted(1);
    paired.add_pairs(symbols);
    counted.add(0, symbols);
    EXPECT_EQ(paired.single[0], single) << n;
    EXPECT_EQ(paired.pairs, pairs) << n;
    EXPECT_EQ(counted.single[0], single) << n;
  }
}

TEST(Histograms, EstimatesHaveExactlyThePairsThatOccur) {
  std::mt19937_64 random(1);
  for (const std::size_t n : {32767, 32768, 40001, 65536, 131072}) {
    std::vector<std::uint8_t> symbols(n);
    for (std::uint8_t& symbol : symbols)
      symbol = static_cast<std::uint8_t>(std::countr_zero(random() | 0x8000U));
    Histograms exact(1);
    exact.add_pairs(symbols);
    const SymbolCounts estimate = gradwire::testing::same_on_every_target([&] {
      Histograms sampled(1);
      sampled.estimate_pairs(symbols);
      return sampled.pairs;
    });
    for (std::size_t pair = 0; pair < estimate.size(); ++pair) {
      ASSERT_EQ(estimate[pair] > 0, exact.pairs[pair] > 0) << n << ", pair " << pair;
      // Eight times the count of an eighth has a variance of 7 times the count.
      const auto count = static_cast<double>(exact.pairs[pair]);
      EXPECT_NEAR(static_cast<double>(estimate[pair]), count, 5 * std::sqrt(7 * count));
    }
  }
}

TEST(Histograms, AShareIsThatOfAllSymbols) {
  const auto symbols = some_symbols(65536);
  Histograms whole(1), share(1);
  whole.add(0, symbols);
  share.add(0, symbols, 8);
  const SymbolCounts& counts = share.single[0];
  EXPECT_EQ(std::accumulate(counts.begin(), counts.end(), std::uint64_t{0}), 8192u);
  for (std::size_t s = 0; s < 16; ++s) {
    const auto expected = static_cast<double>(whole.single[0][s]);
    EXPECT_NEAR(8 * static_cast<double>(counts[s]), expected, expected / 8);
  }
}

}  // namespace
}  // namespace gradwire::lossless
