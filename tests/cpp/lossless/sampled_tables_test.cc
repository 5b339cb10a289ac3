// H.Huff chooses the tables of a large tensor from a sample, and D.Huff from all of its symbols.

#include <functional>

#include "support/targets_testing.h"
#include "support/tensor_testing.h"

namespace gradwire::lossless {
namespace {

constexpr std::size_t kFewestSampled = std::size_t{4} * 65536;

CompressOptions papers_steps(Tables tables) {
  CompressOptions options;
  options.level = 1;
  options.coder = Coder::huffman;
  options.zeros = Zeros::runs;
  options.pairs = false;
  options.tables = tables;
  return options;
}

/// Returns bf16 values with random signs and fractions, and with exponents 110 + offset(i).
testing::Owned with_exponents(std::size_t n, const std::function<unsigned(std::size_t)>& offset) {
  std::mt19937_64 random(n);
  testing::Owned tensor{.dtype = DType::bf16, .shape = {n}, .data = testing::Bytes(2 * n)};
  for (std::size_t i = 0; i < n; ++i) {
    const auto word = static_cast<std::uint16_t>((random() & 0x807fU) | (110 + offset(i)) << 7U);
    std::memcpy(&tensor.data[2 * i], &word, 2);
  }
  return tensor;
}

double size_fraction(const testing::Owned& tensor, Tables tables) {
  const std::size_t size = testing::expect_round_trip(tensor, papers_steps(tables)).size();
  return static_cast<double>(size) / static_cast<double>(tensor.data.size());
}

/// This repeats the encoder's choice of one slice of 512 elements among eight.
bool is_in_sample(std::size_t i) {
  const auto turn = static_cast<std::uint32_t>(i / 4096 * 0x9E3779B9U);
  return i / 512 % 8 == turn >> 29U;
}

/// Returns k with a frequency of about 2^-(k + 1), up to 9.
unsigned geometric(std::size_t i) { return static_cast<unsigned>(std::countr_zero(i | 512U)); }

/// The exponents that are rare in the sample are the only ones of the other elements.
testing::Owned misleading(std::size_t n) {
  return with_exponents(n,
                        [](std::size_t i) { return is_in_sample(i) ? geometric(i) : 6 + i % 4; });
}

TEST(SampledTables, AMisleadingSampleCostsBytesButLosesNothing) {
  const testing::Owned tensor = misleading(kFewestSampled);
  const double sampled = size_fraction(tensor, Tables::hybrid);
  EXPECT_GT(sampled, size_fraction(tensor, Tables::dynamic) + 0.01) << "the sample did not mislead";
  EXPECT_LT(sampled, 1.001);
  EXPECT_LT(size_fraction(tensor, Tables::fixed), 1.001);
}

TEST(SampledTables, DynamicTablesAndSmallerTensorsCountEverySymbol) {
  // The exponents have an entropy of 2.8 bits, but would take over 7 in the sample's code.
  constexpr double kThreeBits = (8.0 + 3) / 16;
  EXPECT_LT(size_fraction(misleading(kFewestSampled), Tables::dynamic), kThreeBits);
  EXPECT_LT(size_fraction(misleading(kFewestSampled - 1), Tables::hybrid), kThreeBits);
}

TEST(SampledTables, ASampleWithoutRareSymbolsCostsNoBytes) {
  for (const std::size_t n : {kFewestSampled, 5 * kFewestSampled}) {
    for (const unsigned exponents : {1, 2, 3, 4, 8}) {
      const testing::Owned tensor = with_exponents(n, [=](std::size_t i) { return i % exponents; });
      EXPECT_LE(size_fraction(tensor, Tables::hybrid), size_fraction(tensor, Tables::dynamic))
          << exponents << " exponents in " << n;
    }
  }
}

TEST(SampledTables, APeriodicScaleDoesNotMislead) {
  for (const std::size_t period : {768, 1024, 3072, 4096, 8192, 16384, 65536}) {
    const testing::Owned tensor = with_exponents(4 * kFewestSampled, [=](std::size_t i) {
      return geometric(i) + (i % period < period / 8 ? 4 : 0);
    });
    EXPECT_LT(size_fraction(tensor, Tables::hybrid), size_fraction(tensor, Tables::dynamic) + 0.005)
        << "period " << period;
  }
}

TEST(SampledTables, ASymbolThatTheSampleLacksHasACode) {
  const testing::Owned tensor = with_exponents(kFewestSampled + 777, [](std::size_t i) {
    return i % 4099 == 0 && !is_in_sample(i) ? static_cast<unsigned>(i % 40) : 20 + geometric(i);
  });
  EXPECT_LT(size_fraction(tensor, Tables::hybrid), (8.0 + 2) / 16 + 0.002);
}

TEST(SampledTables, EveryTargetAndNumberOfThreadsWritesTheSameBytes) {
  testing::TensorMaker make(9);
  for (const DType dtype : {DType::bf16, DType::f32}) {
    for (const auto content : {testing::Content::dead_lines, testing::Content::mean_of_bf16}) {
      const testing::Owned tensor = make(dtype, {521, 523}, content);
      CompressOptions options = papers_steps(Tables::hybrid);
      const testing::Bytes frame = testing::same_on_every_target(
          [&] { return testing::expect_round_trip(tensor, options); });
      options.threads = 3;
      EXPECT_TRUE(compress(tensor.view(), options) == frame);
    }
  }
}

}  // namespace
}  // namespace gradwire::lossless
