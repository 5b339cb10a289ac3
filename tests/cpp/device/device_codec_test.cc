#include <gtest/gtest.h>

#include "device/message.h"
#include "device/trials.h"
#include "gradwire/error.h"
#include "support/device_testing.h"

namespace gradwire::device::testing {
namespace {

Bytes encoded(DType dtype, const Bytes& values, std::size_t misalignment = 0) {
  const std::size_t count = values.size() / element_size(dtype);
  const TestBuffer input(values, misalignment);
  const TestBuffer message(Bytes(message_bound(dtype, count), 0xcc));
  MessageCoder coder(test_device(), dtype, count, nullptr);
  coder.encode(input.address(), message.address());
  const std::size_t size = coder.finish();
  Bytes bytes = message.read();
  EXPECT_LE(size, 8 * most_words(static_cast<u32>(divide_up(count, kTile)), dtype));
  bytes.resize(size);
  return bytes;
}

Bytes decoded(DType dtype, const Bytes& bytes, std::size_t count, std::size_t misalignment = 0) {
  const TestBuffer message(bytes);
  const TestBuffer output(Bytes(count * element_size(dtype), 0xcc), misalignment);
  MessageCoder coder(test_device(), dtype, count, nullptr);
  coder.decode(message.address(), bytes.size(), output.address());
  coder.finish();
  return output.read();
}

double size_fraction(DType dtype, Content content) {
  std::mt19937 random(static_cast<u32>(content));
  const Bytes values = values_of(dtype, std::size_t{8} * kTile, content, random);
  return static_cast<double>(encoded(dtype, values).size()) / static_cast<double>(values.size());
}

TEST(DeviceCodec, EveryContentComesBack) {
  for (const DType dtype : kCodedTypes) {
    for (unsigned content = 0; content < kContents; ++content) {
      std::mt19937 random(content);
      const Bytes values = values_of(dtype, 2 * kTile + 9, static_cast<Content>(content), random);
      ASSERT_TRUE(decoded(dtype, encoded(dtype, values), 2 * kTile + 9) == values)
          << dtype_name(dtype) << ", content " << content;
    }
  }
}

TEST(DeviceCodec, OddCountsInUnalignedBuffersComeBack) {
  for (unsigned seed = 0; seed < 300; ++seed) {
    std::mt19937 random(seed);
    const DType dtype = kCodedTypes[seed % 3];
    const std::size_t count = 1 + random() % (seed % 2 == 0 ? 40 : 5 * kTile);
    const auto misalignment = [&] { return random() % 2 * (random() % 8) * element_size(dtype); };
    const Bytes values = mixed_values(dtype, count, random);
    const Bytes message = encoded(dtype, values, misalignment());
    ASSERT_TRUE(decoded(dtype, message, count, misalignment()) == values) << "seed " << seed;
    // A repeated exchange relies on this, whatever the order of blocks and the alignment.
    ASSERT_EQ(encoded(dtype, values, misalignment()).size(), message.size()) << "seed " << seed;
  }
}

TEST(DeviceCodec, AllWordsOf16BitsComeBack) {
  Bytes values(std::size_t{2} << 16U);
  for (std::size_t i = 0; i < values.size() / 2; ++i) store(&values[2 * i], static_cast<u16>(i));
  for (const DType dtype : {DType::bf16, DType::f16})
    EXPECT_TRUE(decoded(dtype, encoded(dtype, values), values.size() / 2) == values);
}

TEST(DeviceCodec, NoiseWithJustEnoughZerosForAMapStaysWithinTheBound) {
  for (const DType dtype : kCodedTypes) {
    std::mt19937 random(static_cast<u32>(dtype));
    Bytes values = values_of(dtype, kTile, Content::noise, random);
    for (std::size_t lane = 0; lane < 9; ++lane)  // These are the values that the encoder samples.
      std::fill_n(&values[8 * lane * element_size(dtype)], element_size(dtype), 0);
    EXPECT_TRUE(decoded(dtype, encoded(dtype, values), kTile) == values);
  }
}

// A normal distribution's exponents have an entropy of 2.55 bits, which gives 0.66 in bf16.
TEST(DeviceCodec, SavesOnExponentsZerosAndUnusedLowBits) {
  EXPECT_LT(size_fraction(DType::bf16, Content::normal), 0.675);
  EXPECT_LT(size_fraction(DType::f16, Content::normal), 0.865);
  EXPECT_LT(size_fraction(DType::f32, Content::normal), 0.84);
  EXPECT_LT(size_fraction(DType::f32, Content::autocast), 0.34);
  EXPECT_LT(size_fraction(DType::f32, Content::autocast_sums), 0.48);
  EXPECT_LT(size_fraction(DType::bf16, Content::half_zeros), 0.42);
  EXPECT_LT(size_fraction(DType::bf16, Content::smooth), 0.65);
  EXPECT_LT(size_fraction(DType::bf16, Content::zeros), 0.001);
  EXPECT_LT(size_fraction(DType::bf16, Content::noise), 1.01);
}

TEST(DeviceCodec, AMessageOfOtherValuesOrWithoutItsEndIsRefused) {
  std::mt19937 random = seeded(1);
  const Bytes message = encoded(DType::bf16, values_of(DType::bf16, 5000, Content::normal, random));
  EXPECT_THROW(decoded(DType::bf16, message, 5001), Error);
  EXPECT_THROW(decoded(DType::f16, message, 5000), Error);
  for (const std::size_t size : {std::size_t{8}, std::size_t{16}, message.size() - 1})
    EXPECT_THROW(decoded(DType::bf16, Bytes(message.data(), message.data() + size), 5000), Error);
}

TEST(DeviceCodec, DamageIsRefusedOrDecodedWithinTheBuffers) {
  unsigned refused = 0;
  for (unsigned seed = 0; seed < 60; ++seed) {
    std::mt19937 random(seed);
    const DType dtype = kCodedTypes[seed % 3];
    const Bytes message = encoded(dtype, mixed_values(dtype, kTile, random));
    for (int trial = 0; trial < 20; ++trial) {
      Bytes damaged = message;
      // The index and the head come first, and say where all else is.
      const std::size_t reach =
          trial % 2 == 0 ? std::min<std::size_t>(80, message.size()) : message.size();
      for (int i = 0; i <= trial % 4; ++i)
        damaged[16 + random() % (reach - 16)] ^= static_cast<u8>(1U << random() % 8);
      try {
        decoded(dtype, damaged, kTile);
      } catch (const Error& error) {
        refused += error.kind() == ErrorKind::corrupt ? 1 : 0;
      }
    }
  }
  EXPECT_GT(refused, 300U);  // A changed fraction is still a sound message.
}

TEST(DeviceCodec, PassesTheCheckOfItsSetUp) {
  EXPECT_NO_THROW(check_kernels(test_device(), nullptr));
}

}  // namespace
}  // namespace gradwire::device::testing
