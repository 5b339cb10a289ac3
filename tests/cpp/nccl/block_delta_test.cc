#include "delta/block_delta.h"

#include <gtest/gtest.h>

#include "base/simd/simd.h"
#include "support/history_testing.h"

namespace gradwire::delta {
namespace {

void check_block_delta(const Bytes& before, const Bytes& after) {
  Bytes copy = before;
  Bytes delta(after.size() + kBlockSlackBytes);
  const ByteSpan written = ByteSpan(delta).first(encode_block(after, copy.data(), delta.data()));
  EXPECT_TRUE(copy == after);
  Bytes restored = before;
  Bytes delivered(restored.size());
  apply_block(written, restored.data(), delivered);
  EXPECT_EQ(delivered, restored);
  EXPECT_TRUE(restored == after);
  EXPECT_THROW(apply_block(written.first(written.size() - 1), restored.data(), delivered), Error);
}

TEST(NcclHistoryDelta, RestoresEverySizeAndDensityOnEveryTarget) {
  const simd::Target usual = simd::target();
  for (const simd::Target target : simd::targets()) {
    simd::use(target);
    for (const std::size_t size : {1, 2, 63, 64, 1025, 1088, 4158, 32767, 32768}) {
      std::mt19937_64 random(size);
      const Bytes before = testing::random_weights(size, random);
      for (const double share : {0.0, 0.0005, 0.01, 0.06, 0.07, 0.5, 1.0}) {
        Bytes after = before;
        testing::change_words(after, share, random);
        check_block_delta(before, after);
      }
      Bytes noise(size);
      std::ranges::generate(noise, [&] { return static_cast<std::uint8_t>(random()); });
      check_block_delta(before, noise);
    }
  }
  simd::use(usual);
}

}  // namespace
}  // namespace gradwire::delta
