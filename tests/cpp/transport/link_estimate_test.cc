#include "transport/link/link_estimate.h"

#include <cmath>
#include <limits>

#include <gtest/gtest.h>

namespace gradwire::transport {
namespace {

constexpr double kLinkRate = 125e6;
constexpr std::size_t kLargeOperation = 4'000'000;

LinkSample full_link_sample(std::uint64_t acknowledged_bytes, double bytes_per_s = kLinkRate) {
  return {
      .written_bytes = acknowledged_bytes,
      .max_bytes_per_s = bytes_per_s,
      .is_link_full = true,
  };
}

TEST(LinkEstimate, IgnoresSlowStartIdleLinksStaleRatesAndOneBurst) {
  LinkEstimate rate;
  std::uint64_t bytes = 0;
  for (int i = 0; i < 10; ++i) {
    rate.record({.written_bytes = bytes += kLargeOperation, .max_bytes_per_s = 1e6});
    rate.record(
        full_link_sample(bytes += kLargeOperation, std::numeric_limits<double>::infinity()));
    rate.record(full_link_sample(bytes += 1000, 1e6));
  }
  EXPECT_EQ(rate.seconds_per_byte(), LinkEstimate::kMinSecondsPerByte);
  for (const double sample : {1e9, kLinkRate / 4, kLinkRate, kLinkRate / 2})
    rate.record(full_link_sample(bytes += kLargeOperation, sample));
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
}

/// Delivers pieces of 128 kB, for which the kernel reports `bytes_per_s`.
void deliver(LinkEstimate& rate, LinkSample& sample, int pieces, double bytes_per_s,
             double interval_s, std::size_t backlog_bytes) {
  sample.is_link_full = true;
  sample.max_bytes_per_s = bytes_per_s;
  sample.backlog_bytes = backlog_bytes;
  for (int i = 0; i < pieces; ++i) {
    sample.time_s += interval_s;
    sample.written_bytes += 128'000;
    rate.record(sample);
  }
}

TEST(LinkEstimate, BurstsRaiseARateThatWasMeasuredBehindABacklogOnlyIfTheyAreSustained) {
  LinkEstimate rate;
  LinkSample sample;
  deliver(rate, sample, 100, kLinkRate, 128e3 / kLinkRate, 1'000'000);
  deliver(rate, sample, 100, 10 * kLinkRate, 0.1, 0);
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
  deliver(rate, sample, 100, 10 * kLinkRate, 128e3 / (10 * kLinkRate), 0);
  EXPECT_EQ(rate.seconds_per_byte(), 1 / (10 * kLinkRate));
}

/// By default, both the throughput and the congestion window show a link of 8 MB/s.
struct Flow {
  double reported_bytes_per_s = 200e6;
  double interval_s = 16e-3;
  std::size_t backlog_bytes = 500'000;
  std::size_t window_bytes = 80'000;
  double round_trip_s = 10e-3;
};

double estimate_of(const Flow& flow) {
  LinkEstimate rate;
  LinkSample sample;
  sample.first_socket = {.round_trip_s = flow.round_trip_s, .window_bytes = flow.window_bytes};
  deliver(rate, sample, 20, flow.reported_bytes_per_s, flow.interval_s, flow.backlog_bytes);
  return std::round(rate.bytes_per_s());
}

TEST(LinkEstimate, BatchedAcknowledgmentsDoNotRaiseTheRate) {
  EXPECT_EQ(estimate_of({}), 8e6);
  EXPECT_EQ(estimate_of({.reported_bytes_per_s = 12.1e6}), 8e6);
  EXPECT_EQ(estimate_of({.reported_bytes_per_s = 11.9e6}), 11.9e6);
  EXPECT_EQ(estimate_of({.interval_s = 2.048e-3}), 62.5e6);
  EXPECT_EQ(estimate_of({.interval_s = 1.9e-3}), 200e6);
}

TEST(LinkEstimate, APausingReceiverOrSenderDoesNotLowerTheRateOfOneSocket) {
  EXPECT_EQ(estimate_of({.round_trip_s = 4e-4}), 200e6);
  EXPECT_EQ(estimate_of({.backlog_bytes = 128'000}), 200e6);
  EXPECT_EQ(estimate_of({.backlog_bytes = 128'001}), 8e6);
}

TEST(LinkEstimate, TcpsRateStandsIfTheKernelReportsNoWindowOrRoundTrip) {
  EXPECT_EQ(estimate_of({.window_bytes = 0}), 200e6);
  EXPECT_EQ(estimate_of({.round_trip_s = 0}), 200e6);
}

TEST(LinkEstimate, RisesWhileItIsReliedOnWithoutANewSample) {
  LinkEstimate rate;
  for (std::uint64_t i = 1; i <= 2; ++i) rate.record(full_link_sample(i * kLargeOperation));
  rate.age(10);
  EXPECT_EQ(rate.seconds_per_byte(), 0.25 / kLinkRate);
  // The kernel only repeats its last rate here.
  rate.record(full_link_sample(3 * kLargeOperation));
  EXPECT_EQ(rate.seconds_per_byte(), 0.25 / kLinkRate);
  rate.record(full_link_sample(4 * kLargeOperation, kLinkRate - 1));
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
}

/// A connection of several sockets, each of which reports a burst as its delivery rate.
class StripedLink {
 public:
  explicit StripedLink(std::size_t sockets)
      : sample_{.max_bytes_per_s = 1e11, .is_link_full = true, .sockets = sockets} {}

  /// Records one sample. The kernel counts the busy time in ticks of 4 ms.
  void deliver(double bytes, double busy_s, std::size_t backlog_bytes, double idle_s = 0) {
    const double ticks_before = std::floor(busy_s_ / 4e-3);
    busy_s_ += busy_s;
    delivered_bytes_ += static_cast<std::uint64_t>(bytes);
    sample_.busy_s = 4e-3 * (std::floor(busy_s_ / 4e-3) - ticks_before);
    sample_.time_s += busy_s + idle_s;
    sample_.backlog_bytes = sample_.unacknowledged_bytes = backlog_bytes;
    sample_.written_bytes = delivered_bytes_ + backlog_bytes;
    link_.record(sample_);
  }
  void saturate(double bytes_per_s) {
    for (int i = 0; i < 4000; ++i) deliver(2.5e-4 * bytes_per_s, 2.5e-4, 2'000'000);
  }

  LinkSample& sample() { return sample_; }
  LinkEstimate& link() { return link_; }
  double bytes_per_s() const { return 1 / link_.seconds_per_byte(); }

 private:
  LinkEstimate link_;
  LinkSample sample_;
  double busy_s_ = 1e-4;
  std::uint64_t delivered_bytes_ = 0;
};

TEST(LinkEstimate, FollowsTheLinkWithSeveralSockets) {
  for (const std::size_t sockets : {2, 4, 16}) {
    StripedLink striped(sockets);
    for (const double rate : {125e6, 950e6, 12.5e6, 312e6}) {
      striped.saturate(rate);
      EXPECT_NEAR(striped.bytes_per_s(), rate, 0.02 * rate);
      EXPECT_DOUBLE_EQ(striped.link().latest().max_bytes_per_s, striped.bytes_per_s());
    }
    // 16 MB then take three or four ticks, and the estimate follows the higher rates.
    striped.saturate(1250e6);
    EXPECT_GE(striped.bytes_per_s(), 1250e6);
    EXPECT_LE(striped.bytes_per_s(), 1250e6 * 4 / 3);
    striped.saturate(1e10);
    EXPECT_EQ(striped.link().seconds_per_byte(), LinkEstimate::kMinSecondsPerByte);
  }
}

TEST(LinkEstimate, MeasuresOperationsThatTheSocketsTakeAtOnce) {
  StripedLink striped(16);
  striped.sample().first_socket.min_round_trip_s = 0.04;
  striped.deliver(3e6, 0.24 + 0.04, 0, 5);
  EXPECT_NEAR(striped.bytes_per_s(), 12.5e6, 1e3);
}

TEST(LinkEstimate, AnAverageOfSeveralSocketsRenewsTheRateEvenIfItEqualsTheLast) {
  StripedLink striped(4);
  LinkSample& sample = striped.sample();
  sample.busy_s = 0.1;
  for (int i = 0; i < 3; ++i) {
    striped.link().age(10);
    sample.written_bytes += 1'000'000;
    striped.link().record(sample);
    EXPECT_DOUBLE_EQ(striped.bytes_per_s(), 1e7);
  }
}

TEST(LinkEstimate, ThreeAveragesOfSeveralSocketsReplaceTheRatesOfTheFirstOne) {
  StripedLink striped(1);
  striped.sample().max_bytes_per_s = 30e6;
  // A later connection inherits the estimate, and starts with one socket again.
  for (int connection = 0; connection < 3; ++connection) {
    striped.sample().sockets = 1;
    for (int i = 0; i < 2; ++i) striped.deliver(1e5, 0.02, 100'000);
    striped.sample().sockets = 4;
    for (const double bytes : {7e5, 8e5}) striped.deliver(bytes, 0.1, 100'000);
    EXPECT_NEAR(striped.bytes_per_s(), 30e6, 1);
    striped.deliver(5e5, 0.1, 100'000);
    EXPECT_NEAR(striped.bytes_per_s(), 7e6, 1);
  }
}

TEST(LinkEstimate, ALateReceiverASlowSenderAndSlowStartDoNotLowerTheRateOfSeveralSockets) {
  StripedLink striped(16);
  striped.saturate(1e9);
  for (int i = 0; i < 1000; ++i) striped.deliver(0, 0, 2'000'000, 1);
  for (int i = 0; i < 1000; ++i) striped.deliver(4e5, 0.01, 0);
  striped.sample().is_link_full = false;
  striped.saturate(1e7);
  EXPECT_NEAR(striped.bytes_per_s(), 1e9, 2e7);
}

TEST(LinkEstimate, SeveralSocketsStayUnmeasuredIfTheKernelReportsNoBusyTime) {
  StripedLink striped(16);
  for (int i = 0; i < 100; ++i) striped.deliver(3e6, 0, 2'000'000, 1);
  EXPECT_FALSE(striped.link().is_measured());
}

TEST(LinkEstimate, APacedFlowOnAShortPathIsMeasuredAlthoughItStaysInSlowStart) {
  for (const double round_trip_s : {0.9e-3, 1e-3}) {
    StripedLink striped(4);
    striped.sample().is_link_full = false;
    striped.sample().first_socket.min_round_trip_s = round_trip_s;
    striped.saturate(3.9e6);
    EXPECT_FALSE(striped.link().is_measured());
    striped.saturate(3.9e6);
    EXPECT_EQ(striped.link().is_measured(), round_trip_s < 1e-3);
  }
}

TEST(LinkEstimate, TheHostsQueueIsFullWithAFewMillisecondsOfTheLink) {
  StripedLink striped(16);
  striped.link().on_write(1'000'000);
  EXPECT_TRUE(striped.link().may_be_full());
  for (const double rate : {125e6, 1250e6}) {
    striped.sample().device_queue_bytes = static_cast<std::size_t>(3e-3 * rate);
    striped.saturate(rate);
    EXPECT_FALSE(striped.link().may_be_full());
    striped.link().on_write(striped.sample().device_queue_bytes);
    EXPECT_TRUE(striped.link().may_be_full());
  }
}

TEST(LinkSample, ABacklogIsInThisHostOrInARouterButNotAtABusyReceiver) {
  TcpState state{.round_trip_s = 4e-4, .unacknowledged_bytes = 800'000};
  EXPECT_EQ(backlog_of(state), 0U);
  state.unsent_bytes = 100'000;
  state.device_queue_bytes = 200'000;
  EXPECT_EQ(backlog_of(state), 300'000U);
  state.round_trip_s = 5e-3;
  EXPECT_EQ(backlog_of(state), 800'000U);
}

}  // namespace
}  // namespace gradwire::transport
