#include "transport/policy/lone_messages.h"

#include <gtest/gtest.h>

namespace gradwire::transport {
namespace {

TEST(LoneMessages, WaitOnlyForWhatExceedsThePathsLatency) {
  const LoneMessages messages;
  TcpState state{.min_round_trip_s = 0.010, .round_trip_s = 0.0105};
  EXPECT_EQ(messages.discount(1, state, 10'000), 0);
  state.round_trip_s = 0.0186;
  EXPECT_NEAR(messages.discount(1, state, 10'000), 5e-8, 1e-11);
  EXPECT_NEAR(messages.discount(1, state, 20'000), 5e-8, 1e-11);
  state.is_in_slow_start = true;
  EXPECT_EQ(messages.discount(1, state, 10'000), 1);
}

TEST(LoneMessages, PrevailOnlyAfterAMebibyteWithoutLargerOnes) {
  constexpr std::size_t kLargestLoneBytes = 2 * LoneMessages::kSmallBytes;
  LoneMessages messages;
  messages.on_send(1, kLargestLoneBytes + 1);
  for (int i = 0; i < 32; ++i) {
    EXPECT_EQ(messages.discount(1, {.round_trip_s = 1e-4}, 1000), 1);
    messages.on_send(kLargestLoneBytes, kLargestLoneBytes);
  }
  EXPECT_TRUE(messages.prevail());
}

}  // namespace
}  // namespace gradwire::transport
