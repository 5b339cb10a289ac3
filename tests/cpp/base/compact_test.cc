// Flagged values closed up and spread again, for flags of every kind and at every length.

#include "base/simd/compact.h"

#include <algorithm>
#include <functional>
#include <vector>

#include <gtest/gtest.h>

#include "support/flags_testing.h"
#include "support/targets_testing.h"

namespace gradwire {
namespace {

template <typename T>
void expect_same_again(const testing::Flags& flags) {
  const std::size_t n = flags.size();
  std::vector<T> values(n), expected, back(n);
  for (std::size_t i = 0; i < n; ++i) {
    values[i] = static_cast<T>(i * 7 + 1);
    if (flags[i] != 0) expected.push_back(values[i]);
  }
  const Bitmap bits = testing::bitmap_of(flags);
  std::vector<T> kept(expected.size() + kCompactRoom, T{99});
  compact(values.data(), bits, kept.data());
  EXPECT_TRUE(std::equal(expected.begin(), expected.end(), kept.begin()));
  spread(kept.data(), bits, T{200}, back.data());
  for (std::size_t i = 0; i < n; ++i) EXPECT_EQ(back[i], flags[i] != 0 ? values[i] : T{200}) << i;
  // In its own place
  compact(values.data(), bits, values.data());
  EXPECT_TRUE(std::equal(expected.begin(), expected.end(), values.begin()));
}

TEST(Compact, AndSpreadAreInverse) {
  const std::function<bool(std::size_t)> patterns[] = {
      [](std::size_t i) { return i % 2 == 0; },
      [](std::size_t i) { return i / 16 % 2 == 0; },
      [](std::size_t i) { return i % 19 != 0; },
      [](std::size_t i) { return i * i % 11 == 4; },
  };
  std::vector<testing::Flags> all = testing::flag_patterns(3);
  for (const auto& pattern : patterns) {
    testing::Flags flags;
    for (std::size_t i = 0; i < 70; ++i) {
      flags.push_back(pattern(i));
      all.push_back(flags);
    }
  }
  testing::on_every_target([&] {
    for (const testing::Flags& flags : all) {
      expect_same_again<std::uint8_t>(flags);
      expect_same_again<std::uint16_t>(flags);
      expect_same_again<std::uint32_t>(flags);
      expect_same_again<std::uint64_t>(flags);
    }
  });
}

void expect_same_bits(const Bitmap& bits, const testing::Flags& expected) {
  EXPECT_EQ(bits.size(), expected.size());
  EXPECT_TRUE(std::ranges::equal(bits.words(), testing::bitmap_of(expected).words()));
}

TEST(Compact, MovesBitsAsAPlainLoopDoes) {
  testing::on_every_target([] {
    std::mt19937_64 random(4);
    for (const testing::Flags& flags : testing::flag_patterns(5)) {
      const testing::Flags values = testing::runs_around_words(flags.size(), 0.3, random);
      testing::Flags flagged, masked(flags.size());
      for (std::size_t i = 0; i < flags.size(); ++i) {
        if (flags[i] != 0) flagged.push_back(values[i]);
        masked[i] = flags[i] & values[i];
      }
      Bitmap kept, back;
      compact(testing::bitmap_of(values), testing::bitmap_of(flags), kept);
      expect_same_bits(kept, flagged);
      spread(kept, testing::bitmap_of(flags), back);
      expect_same_bits(back, masked);
    }
  });
}

}  // namespace
}  // namespace gradwire
