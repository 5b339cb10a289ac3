// The plugin's coder for f32 sums, and its choice of the divisor.
#include <random>

#include <gtest/gtest.h>

#include "lossless/sums/coder.h"
#include "lossless/sums/divisor.h"
#include "lossless/sums/lower_halves.h"
#include "support/targets_testing.h"

namespace gradwire::lossless::sums {
namespace {

class CodedSums : public ::testing::Test {
 protected:
  /// Adds terms of which only the bits in `mask` were kept before they were divided.
  std::vector<float> sums_of(unsigned terms, unsigned ranks, std::uint32_t mask = 0xFFFF0000) {
    std::vector<float> values(8192);
    std::normal_distribution<float> normal;
    for (float& value : values) {
      for (unsigned i = 0; i < terms; ++i) {
        const auto bits = std::bit_cast<std::uint32_t>(normal(random_)) & mask;
        value += std::bit_cast<float>(bits) * (1 / static_cast<float>(ranks));
      }
    }
    return values;
  }

  Bytes body_of(ByteSpan values, unsigned divisor) {
    Bytes out(2 * (values.size() + kFastSlack));
    out.resize(encode(values, divisor, memory_, out).value_or(0));
    return {out.begin(), out.end()};  // A sanitizer notices any read beyond this exact size.
  }

  Bytes values_of(ByteSpan body, std::size_t size) {
    Bytes values(size);
    decode(body, memory_, values);
    return values;
  }

  void expect_round_trip(ByteSpan values, unsigned divisor) {
    const Bytes body = testing::same_on_every_target([&] { return body_of(values, divisor); });
    testing::on_every_target([&] {
      EXPECT_TRUE(std::ranges::equal(values_of(body, values.size()), values))
          << values.size() << " bytes with the divisor " << divisor;
    });
  }

  std::mt19937& random() { return random_; }
  Memory& memory() { return memory_; }

 private:
  std::mt19937 random_{1};  // NOLINT(bugprone-random-generator-seed)
  Memory memory_;
};

TEST_F(CodedSums, EveryUpperAndLowerHalfRoundTripsWithEveryDivisor) {
  std::vector<std::uint32_t> words(65536);
  for (std::uint32_t i = 0; i < words.size(); ++i) words[i] = (i * 40503U) << 16U | i;
  for (unsigned divisor = 1; divisor <= kMaxDivisor; divisor += 2) {
    std::ranges::shuffle(words, random());
    expect_round_trip(bytes_of(words), divisor);
  }
}

TEST_F(CodedSums, TheLongestAndTheShortestFieldsRoundTripAtAnySizeAndAlignment) {
  for (const std::size_t count : {1, 31, 32, 33, 255, 256, 257, 16383, 16384, 16385}) {
    for (const unsigned byte : {0, 255}) {
      const Bytes bytes(4 * count + 1, static_cast<std::uint8_t>(byte));
      for (const unsigned divisor : {1, 3}) expect_round_trip(ByteSpan(bytes).subspan(1), divisor);
    }
  }
}

TEST_F(CodedSums, TheDivisorIsFoundAndSavesMoreThanLevelZero) {
  for (const unsigned ranks : {3, 6, 8, 12, 16, 20, 24, 56, 72}) {
    const std::vector<float> values = sums_of(ranks, ranks);
    const unsigned divisor = ranks >> static_cast<unsigned>(std::countr_zero(ranks));
    EXPECT_EQ(find_divisor(bytes_of(values)), divisor) << ranks;
    const std::array<std::uint64_t, 1> shape{values.size()};
    const Bytes frame =
        compress({.dtype = DType::f32, .shape = shape, .data = bytes_of(values)}, {.level = 0});
    // It must save half a bit per value from the zeros alone, and one bit with a divisor.
    const std::size_t saving = values.size() / (divisor == 1 ? 16 : 8);
    EXPECT_LT(body_of(bytes_of(values), divisor).size() + saving, frame.size()) << ranks;
  }
}

TEST_F(CodedSums, DataThatWouldNotGainIsLeftToLevelZero) {
  EXPECT_FALSE(find_divisor(bytes_of(sums_of(1, 16))));
  EXPECT_FALSE(find_divisor(bytes_of(sums_of(2, 2))));
  EXPECT_FALSE(find_divisor(bytes_of(sums_of(128, 128))));
  EXPECT_FALSE(find_divisor(bytes_of(sums_of(1, 1, 0xFFFFE000))));  // These are widened f16.
  for (const unsigned terms : {1, 2, 24})
    EXPECT_FALSE(find_divisor(bytes_of(sums_of(terms, 24, UINT32_MAX))));
  std::vector<float> values = sums_of(12, 24);
  std::fill_n(values.begin(), values.size() / 32, 0);
  EXPECT_TRUE(find_divisor(bytes_of(values)));
  std::fill_n(values.begin(), values.size() / 4, 0);
  EXPECT_FALSE(find_divisor(bytes_of(values)));
  for (float& value : values) value = static_cast<float>(1 + random()() % 4) / 3;
  EXPECT_FALSE(find_divisor(bytes_of(values)));
}

TEST_F(CodedSums, ABufferThatIsTooSmallIsNotOverrun) {
  std::vector<std::uint32_t> words(40'000);
  for (std::uint32_t& word : words) word = static_cast<std::uint32_t>(random()()) | 1U;
  for (std::size_t size = 0; size < 4 * words.size(); size += 9973) {
    Bytes out(size + 1000, 7);
    EXPECT_FALSE(encode(bytes_of(words), 3, memory(), std::span(out).first(size)));
    EXPECT_EQ(std::ranges::count(std::span(out).subspan(size), 7), 1000);
  }
}

TEST_F(CodedSums, AMalformedBodyIsRefused) {
  const std::vector<float> values = sums_of(6, 6);
  const Bytes body = body_of(bytes_of(values).first(1024), 3);
  for (std::size_t size = 0; size < body.size(); ++size)
    EXPECT_THROW(values_of(ByteSpan(body).first(size), 1024), Error) << size;
  for (const std::size_t size : {896, 1022, 1028}) EXPECT_THROW(values_of(body, size), Error);
  for (const unsigned divisor : {0, 1, 2, 5, 33}) {
    Bytes changed = body;
    changed[0] = static_cast<std::uint8_t>(divisor);
    EXPECT_THROW(values_of(changed, 1024), Error) << divisor;
  }
  EXPECT_EQ(packed_bytes(Bytes(32, 10), 3), 44U);
  EXPECT_FALSE(packed_bytes(Bytes(32, 11), 3));
  EXPECT_FALSE(packed_bytes(Bytes(32, 17), 1));
}

}  // namespace
}  // namespace gradwire::lossless::sums
