// The sender's two decisions, on simulated links.
#include <algorithm>

#include <gtest/gtest.h>

#include "transport/coding_rule.h"
#include "transport/link_meter.h"
#include "transport/socket_count.h"

namespace gradwire::transport {
namespace {

struct SimulatedTransfer {
  double seconds = 0;
  double coded_share = 0;
};

/// One core codes 4 GB/s down to two thirds, and feeds a link that drains its queue at `link_rate`.
SimulatedTransfer simulate_coding(double link_rate) {
  constexpr std::size_t kPiece = 131072;
  constexpr int kPieces = 2000;
  constexpr double kCodingSeconds = kPiece / 4e9;
  CodingRule rule;
  double now = 0;
  double link_busy_until = 0;
  int coded = 0;
  for (int i = 0; i < kPieces; ++i) {
    const double ahead = std::max(0.0, link_busy_until - now) * link_rate;
    std::size_t payload = kPiece;
    if (rule.pays_at_rate(link_rate, kPiece, static_cast<std::size_t>(ahead), 1.0)) {
      payload = 2 * kPiece / 3;
      now += kCodingSeconds;
      rule.record_coding(kPiece, payload, kCodingSeconds);
      ++coded;
    }
    link_busy_until = std::max(link_busy_until, now) + static_cast<double>(payload) / link_rate;
  }
  return {.seconds = link_busy_until / (kPieces * kPiece), .coded_share = 1.0 * coded / kPieces};
}

TEST(CodingRule, CodesEverythingOnASlowLink) {
  EXPECT_EQ(simulate_coding(1e9 / 8).coded_share, 1.0);
  EXPECT_GT(simulate_coding(10e9 / 8).coded_share, 0.99);
}

// With a share p coded, the core needs p / 4e9 per byte and the link (1 - p / 3) / rate. The
// shortest transfer is the one in which the two are equal.
TEST(CodingRule, FindsTheBestShareOnALinkFasterThanTheCore) {
  for (const double rate : {5e9, 12.5e9, 50e9}) {
    const double best_share = 1 / (rate / 4e9 + 1.0 / 3);
    const SimulatedTransfer transfer = simulate_coding(rate);
    EXPECT_NEAR(transfer.coded_share, best_share, 0.02) << rate;
    EXPECT_LT(transfer.seconds, 1.02 * best_share / 4e9) << rate;
  }
}

TEST(CodingRule, CodesWhileTheCostIsUnknownAndIgnoresOneDelayedMeasurement) {
  CodingRule rule;
  EXPECT_TRUE(rule.pays_with_wait(0, 1));
  rule.record_coding(1000, 500, 1e-6);
  rule.record_coding(1000, 500, 1.0);
  EXPECT_TRUE(rule.pays_with_wait(1e-9, 1));
  EXPECT_TRUE(rule.pays_at_rate(1e7, 1000, 0, 1));
}

TEST(CodingRule, NeedsLessOfAWaitWithMoreThreadsOrMoreSavings) {
  const auto pays = [](std::size_t payload_bytes, double threads) {
    CodingRule rule;
    rule.record_coding(1000, payload_bytes, 1e-6);
    return rule.pays_with_wait(0.5e-9, threads);
  };
  EXPECT_FALSE(pays(700, 1));
  EXPECT_TRUE(pays(700, 2));
  EXPECT_TRUE(pays(400, 1));
  EXPECT_FALSE(pays(1000, 8));
}

TEST(CodingRule, AProbeStaysDueUntilAPieceIsCoded) {
  CodingRule rule;
  rule.record_coding(1000, 500, 1e-6);
  int allowed = 0;
  for (int i = 0; i < 100; ++i) allowed += rule.pays_with_wait(0, 1) ? 1 : 0;
  EXPECT_EQ(allowed, 37);
  rule.record_coding(1000, 500, 1e-6);
  EXPECT_FALSE(rule.pays_with_wait(0, 1));
}

/// A sender that can write 2 GB/s keeps up to 2 MB queued for a link. Its sockets see only bursts.
void simulate_link(LinkMeter& meter, LinkSample& sample, double link_rate, std::size_t sockets) {
  const double interval = LinkMeter::interval_s(sockets);
  for (const std::uint64_t end = sample.written_bytes + 80'000'000; sample.written_bytes < end;) {
    const auto sent = static_cast<std::size_t>(link_rate * interval);
    const std::size_t written =
        std::min(static_cast<std::size_t>(2e9 * interval), 2'000'000 + sent - sample.backlog_bytes);
    sample.time_s += interval;
    sample.written_bytes += written;
    sample.backlog_bytes = std::max(sample.backlog_bytes + written, sent) - sent;
    sample.unacknowledged_bytes = sample.backlog_bytes;
    sample.socket_bytes_per_s = 5e9;
    meter.record(sample, sockets);
  }
}

TEST(LinkMeter, FollowsTheLinkWithAnyNumberOfSocketsAndTellsItFromASlowSender) {
  for (const std::size_t sockets : {1, 4, 16}) {
    LinkMeter meter;
    LinkSample sample;
    for (const double rate : {125e6, 1250e6, 3e9, 312e6}) {
      simulate_link(meter, sample, rate, sockets);
      EXPECT_GT(meter.bytes_per_s(), rate > 2e9 ? 10 * rate : 0.98 * rate);
      EXPECT_TRUE(rate > 2e9 || meter.bytes_per_s() < 1.02 * rate) << meter.bytes_per_s();
    }
  }
}

TEST(LinkMeter, IgnoresALateReceiverAndAnIdleSender) {
  LinkMeter meter;
  LinkSample sample;
  simulate_link(meter, sample, 1e9, 1);
  for (const std::size_t backlog : {sample.backlog_bytes, std::size_t{0}}) {
    sample.time_s += 10;
    sample.backlog_bytes = sample.unacknowledged_bytes = backlog;
    meter.record(sample, 1);
    EXPECT_NEAR(meter.bytes_per_s(), 1e9, 2e7);
  }
}

TEST(LinkMeter, ABacklogIsInThisHostOrInARouterButNotAtABusyReceiver) {
  TcpState state{.round_trip_s = 4e-4, .unacknowledged_bytes = 800'000};
  EXPECT_EQ(backlog_of(state), 0U);
  state.unsent_bytes = 100'000;
  state.device_queue_bytes = 200'000;
  EXPECT_EQ(backlog_of(state), 300'000U);
  state.round_trip_s = 5e-3;
  EXPECT_EQ(backlog_of(state), 800'000U);
}

TEST(LinkMeter, TheHostsQueueIsFullWithAFewMillisecondsOfTheLink) {
  LinkMeter meter;
  LinkSample sample;
  EXPECT_TRUE(meter.may_be_full(1'000'000));
  for (const double rate : {125e6, 1250e6}) {
    sample.device_queue_bytes = static_cast<std::size_t>(3e-3 * rate);
    simulate_link(meter, sample, rate, 16);
    EXPECT_FALSE(meter.may_be_full(sample.written_bytes));
    EXPECT_TRUE(meter.may_be_full(sample.written_bytes + sample.device_queue_bytes));
  }
}

struct SimulatedPath {
  double min_round_trip_s = 0.04;
  double socket_rate = 0;  ///< what TCP's window allows one socket
  double link_rate = 0;
  bool has_queue = true;  ///< a full link shows in the round trip
};

/// Returns the number of sockets at each millisecond of a sender that always has data.
std::vector<unsigned> simulate_sockets(const SimulatedPath& path, int seconds) {
  SocketCount count(1, 16);
  std::vector<unsigned> history;
  Clock::time_point now;
  count.resume(now);
  for (int i = 0; i < 1000 * seconds; ++i) {
    now += std::chrono::milliseconds(1);
    const double offered = count.wanted() * path.socket_rate;
    const bool is_queueing = path.has_queue && offered >= path.link_rate;
    count.record(now, static_cast<std::size_t>(std::min(offered, path.link_rate) / 1000),
                 {
                     .min_round_trip_s = path.min_round_trip_s,
                     .round_trip_s = path.min_round_trip_s * (is_queueing ? 1.8 : 1.05),
                     .unsent_bytes = 1000,
                 });
    history.push_back(count.wanted());
  }
  return history;
}

TEST(SocketCount, GrowsUntilTheLinkIsFull) {
  EXPECT_EQ(simulate_sockets({.socket_rate = 2e6, .link_rate = 40e6}, 3).back(), 16U);
  EXPECT_EQ(simulate_sockets({.socket_rate = 12e6, .link_rate = 40e6}, 30).back(), 4U);
}

TEST(SocketCount, StaysAtOneOnAFullLinkAndOnAShortPath) {
  EXPECT_EQ(std::ranges::max(simulate_sockets({.socket_rate = 50e6, .link_rate = 40e6}, 30)), 1U);
  const SimulatedPath lan{.min_round_trip_s = 1e-4, .socket_rate = 2e6, .link_rate = 40e6};
  EXPECT_EQ(std::ranges::max(simulate_sockets(lan, 30)), 1U);
}

TEST(SocketCount, DoesNotKeepSocketsForAGainThatPasses) {
  SocketCount count(1, 16);
  Clock::time_point now;
  count.resume(now);
  const TcpState full{.min_round_trip_s = 0.04, .round_trip_s = 0.042, .unsent_bytes = 1000};
  for (int ms = 0, trial_ms = 0; ms < 10000; ++ms) {
    trial_ms += count.wanted() > 1 ? 1 : 0;
    const bool fills_queues = count.wanted() > 1 && trial_ms < 700;
    count.record(now += std::chrono::milliseconds(1), fills_queues ? 50000 : 40000, full);
  }
  EXPECT_EQ(count.wanted(), 1U);
}

TEST(SocketCount, TriesNothingWhileOneSocketSpeedsUp) {
  SocketCount count(1, 16);
  Clock::time_point now;
  count.resume(now);
  const TcpState waiting{.min_round_trip_s = 0.04, .round_trip_s = 0.042, .unsent_bytes = 1000};
  for (std::size_t ms = 0; ms < 2000; ++ms) {
    count.record(now += std::chrono::milliseconds(1), ms * ms, waiting);
    ASSERT_EQ(count.wanted(), 1U);
  }
}

TEST(SocketCount, TakesBackSocketsThatDoNotHelpAndTriesThemRarely) {
  const std::vector<unsigned> history =
      simulate_sockets({.socket_rate = 50e6, .link_rate = 40e6, .has_queue = false}, 200);
  EXPECT_EQ(std::ranges::max(history), 4U);
  EXPECT_LT(std::ranges::count(history, 4U), std::ssize(history) / 20);
}

}  // namespace
}  // namespace gradwire::transport
