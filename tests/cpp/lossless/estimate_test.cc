// A window of taps moves into the range that has vector code while that costs few escapes.

#include "lossless/scaled/estimate.h"

#include <utility>

#include <gtest/gtest.h>

namespace gradwire::lossless {
namespace {

constexpr std::int32_t kHalf = 256;
constexpr std::size_t kElements = 2560;
/// Ten escapes of this size cost a 32nd of a bit per element.
constexpr std::uint64_t kEscapeBits = 8;

/// Returns the first residual and the size of the chosen window, if `outliers` of the residuals
/// have the value `outlier` and all others are zero.
std::pair<std::int32_t, unsigned> chosen(std::int32_t outlier, std::size_t outliers,
                                         unsigned size) {
  std::vector<std::uint16_t> places(kElements - outliers, 2 * kHalf);
  places.resize(kElements, static_cast<std::uint16_t>(2 * (kHalf + outlier)));
  ResidualCounts residuals;
  residuals.count<std::uint16_t>(places, kHalf);
  Window window = residuals.best_window(size);
  prefer_plain_taps(residuals, kEscapeBits, window, size);
  EXPECT_EQ(window.outside, residuals.window_at(window.first, size).outside);
  return {window.first, size};
}

TEST(PlainTaps, ArePreferredUpToAThirtySecondOfABitPerElement) {
  EXPECT_EQ(chosen(17, 10, 18), std::pair(-1, 18U));
  EXPECT_EQ(chosen(17, 11, 18), std::pair(0, 18U));
  EXPECT_EQ(chosen(-17, 10, 18), std::pair(-16, 18U));
  EXPECT_EQ(chosen(-17, 11, 18), std::pair(-17, 18U));
}

TEST(PlainTaps, NarrowAWindowThatIsWiderThanTheirRange) {
  EXPECT_EQ(chosen(40, 10, 41), std::pair(-16, 33U));
  EXPECT_EQ(chosen(40, 11, 41), std::pair(0, 41U));
}

TEST(PlainTaps, LeaveAWindowWithinTheirRangeAlone) {
  EXPECT_EQ(chosen(16, 10, 17), std::pair(0, 17U));
  EXPECT_EQ(chosen(-16, 10, 17), std::pair(-16, 17U));
}

}  // namespace
}  // namespace gradwire::lossless
