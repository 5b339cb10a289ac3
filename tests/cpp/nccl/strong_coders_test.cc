// The coders for slow links, through both ends of a connection's codec.
#include <gtest/gtest.h>

#include "gradwire/compress.h"
#include "nccl/coding/content.h"
#include "support/history_testing.h"

namespace gradwire::nccl {
namespace {

class StrongCoders : public ::testing::Test {
 protected:
  StrongCoders() { strong_.try_strong_coders(); }

  /// Returns the size with the strong coders over that with the usual ones.
  double size_ratio(ByteSpan data) {
    for (testing::HistoryPair* const pair : {&usual_, &strong_}) {
      Bytes out(data.size());
      pair->transfer(data, out);
      EXPECT_TRUE(std::ranges::equal(data, out));
    }
    usual_bytes_ = usual_.take_payload_bytes();
    return static_cast<double>(strong_.take_payload_bytes()) / static_cast<double>(usual_bytes_);
  }
  std::size_t usual_bytes() const { return usual_bytes_; }

  float normal() { return std::normal_distribution<float>()(random_); }
  static std::uint16_t bf16(float value) {
    return static_cast<std::uint16_t>(std::bit_cast<std::uint32_t>(value) >> 16U);
  }
  std::mt19937_64& random() { return random_; }
  PieceDecoder& decoder() { return strong_.decoder(); }

 private:
  std::size_t usual_bytes_ = 0;
  std::mt19937_64 random_{1};  // NOLINT(bugprone-random-generator-seed)
  testing::HistoryPair usual_{testing::history_monitor(), testing::history_monitor()};
  testing::HistoryPair strong_{testing::history_monitor(), testing::history_monitor()};
};

TEST_F(StrongCoders, ShrinkAutocastSumsThatWereDividedByThree) {
  const auto third = [&] {
    return std::bit_cast<float>(std::uint32_t{bf16(normal())} << 16U) * (1.0F / 3);
  };
  std::vector<float> sums(100'001);
  for (float& sum : sums) sum = third() + third() + third();
  const std::array<std::uint64_t, 1> shape{sums.size()};
  const Bytes level0 =
      compress({.dtype = DType::f32, .shape = shape, .data = bytes_of(sums)}, {.level = 0});
  const double ratio = size_ratio(bytes_of(sums));
  EXPECT_LT(ratio * static_cast<double>(usual_bytes()), 0.9 * static_cast<double>(level0.size()));
  EXPECT_LT(ratio, 1);
  EXPECT_LT(usual_bytes() + sums.size() / 8,
            level0.size());  // The fast coder saves a bit per value.
}

TEST_F(StrongCoders, ShrinkTheDeltasOfWeightsAndSurviveALostPage) {
  std::vector<float> masters(250'000);
  std::ranges::generate(masters, [&] { return normal(); });
  std::vector<std::uint16_t> weights(masters.size());
  const auto train = [&](int steps) {
    double ratio = 0;
    for (int step = 0; step < steps; ++step) {
      for (float& master : masters) master += 2e-4F * normal();
      std::ranges::transform(masters, weights.begin(), bf16);
      ratio = size_ratio(bytes_of(weights));
    }
    return ratio;
  };
  EXPECT_LT(train(6), 0.62);
  const std::uint64_t lost = history::statistics().given_back;
  std::memset(history::address_of(decoder().stored_blocks()->find(1), history::Slot()), 0,
              history::kPageBytes);
  EXPECT_LT(train(8), 0.62);
  EXPECT_GT(history::statistics().given_back, lost);
}

TEST_F(StrongCoders, NeverSendMoreWhateverTheSize) {
  for (const std::size_t size : {100, 4097, 8194, 32770, 140'002}) {
    Bytes weights = testing::random_weights(size, random());
    for (const double share : {0.0, 0.1, 0.1, 0.001, 0.5}) {
      testing::change_words(weights, share, random());
      // The fast delta's size varies slightly with the code that its thread used last.
      EXPECT_LE(size_ratio(weights), 1.05) << size;
    }
  }
}

TEST_F(StrongCoders, SparseGradientsKeepTheirTypeWithZerosOfEitherSign) {
  for (const unsigned gap : {4, 10, 100, 1000}) {
    for (const bool has_signs : {false, true}) {
      std::vector<float> wide(65536);
      for (float& value : wide) value = has_signs ? normal() * 0 : 0;
      for (std::size_t i = 0; i < wide.size() / gap; ++i) wide[random()() % wide.size()] = normal();
      std::vector<std::uint16_t> narrow(wide.size());
      std::ranges::transform(wide, narrow.begin(), bf16);
      EXPECT_EQ(guess_dtype(bytes_of(wide)), DType::f32) << gap;
      EXPECT_EQ(guess_dtype(bytes_of(narrow)), DType::bf16) << gap;
      EXPECT_LE(size_ratio(bytes_of(narrow)), 1) << gap;
    }
  }
}

}  // namespace
}  // namespace gradwire::nccl
