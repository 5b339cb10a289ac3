// When a short path gets further sockets.
#include <gtest/gtest.h>

#include "transport/policy/socket_count.h"

namespace gradwire::transport {
namespace {

/// Returns the sockets that a sender wants after a series of such samples.
unsigned sockets_after(LinkSample sample) {
  sample.is_link_full = true;
  sample.busy_s = 1e6 / sample.max_bytes_per_s;
  LinkEstimate link;
  SocketCount count(1, 16);
  for (int i = 0; i < 100; ++i) {
    sample.sockets = count.decision().count;
    sample.time_s += sample.busy_s;
    sample.written_bytes += 1'000'000;
    link.record(sample);
    count.check_flow_limit(link);
  }
  return count.decision().count;
}

TEST(FlowLimit, IsSuspectedIfDataWaitsInTheSocketOrOnThePath) {
  EXPECT_EQ(sockets_after({.backlog_bytes = 1'000'000, .max_bytes_per_s = 625e6}), 4U);
  EXPECT_EQ(sockets_after({.max_bytes_per_s = 625e6, .delay_s = 3e-4}), 4U);
  EXPECT_EQ(sockets_after({.max_bytes_per_s = 625e6, .delay_s = 2e-4}), 1U);
}

TEST(FlowLimit, AQueueOnThePathJustifiesOnlyFourSockets) {
  EXPECT_EQ(sockets_after({.backlog_bytes = 1'000'000, .max_bytes_per_s = 3e9}), 16U);
  EXPECT_EQ(sockets_after({.backlog_bytes = 1'000'000, .max_bytes_per_s = 3e9, .delay_s = 2e-3}),
            4U);
}

TEST(FlowLimit, IsNotSuspectedOnASlowLinkOrBehindABusyCard) {
  EXPECT_EQ(sockets_after({.max_bytes_per_s = 400e6, .delay_s = 2e-3}), 1U);
  EXPECT_EQ(
      sockets_after({.device_queue_bytes = 80'000, .max_bytes_per_s = 625e6, .delay_s = 2e-3}), 1U);
}

}  // namespace
}  // namespace gradwire::transport
