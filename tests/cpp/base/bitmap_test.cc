// A bitmap has the same bits as a plain loop, for every length and on every CPU target.

#include "base/simd/bitmap.h"

#include <algorithm>

#include <gtest/gtest.h>

#include "support/flags_testing.h"
#include "support/targets_testing.h"

namespace gradwire {
namespace {

void expect_bits(const Bitmap& bits, const testing::Flags& flags) {
  EXPECT_EQ(bits.size(), flags.size());
  EXPECT_EQ(bits.count(), static_cast<std::size_t>(std::ranges::count(flags, 1)));
  EXPECT_TRUE(std::ranges::equal(bits.words(), testing::bitmap_of(flags).words()));
  testing::Flags unpacked(flags.size(), 7);
  bits.unpack(unpacked.data());
  EXPECT_EQ(unpacked, flags);
}

/// A flagged value differs from `other` in a single bit, which may be any of its bits.
template <typename T>
void expect_marked(const testing::Flags& flags, T other, Bitmap& bits) {
  std::vector<T> values(flags.size());
  for (std::size_t i = 0; i < flags.size(); ++i)
    values[i] = static_cast<T>(other ^ std::uint64_t{flags[i]} << i * 5 % (8 * sizeof(T)));
  bits.mark_unequal<T>(values, other);
  expect_bits(bits, flags);
}

TEST(Bitmap, MarksTheValuesThatDiffer) {
  testing::on_every_target([] {
    Bitmap bits;  // It is reused, so that bits of a longer pattern could remain.
    for (const testing::Flags& flags : testing::flag_patterns(1)) {
      expect_marked<std::uint8_t>(flags, 200, bits);
      expect_marked<std::uint16_t>(flags, 0, bits);
      expect_marked<std::uint32_t>(flags, 0, bits);
      expect_marked<std::uint64_t>(flags, 0, bits);
    }
  });
}

TEST(Bitmap, InvertingAndFillingLeaveThePaddingClear) {
  for (testing::Flags flags : testing::flag_patterns(2)) {
    Bitmap bits = testing::bitmap_of(flags);
    bits.invert();
    for (std::uint8_t& flag : flags) flag ^= 1U;
    expect_bits(bits, flags);
    bits.fill(flags.size() / 2);
    expect_bits(bits, testing::Flags(flags.size() / 2, 1));
    EXPECT_TRUE(bits.is_full());
  }
}

}  // namespace
}  // namespace gradwire
