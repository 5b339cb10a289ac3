// The sender's two decisions, on simulated links.
#include <algorithm>

#include <gtest/gtest.h>

#include "transport/link/wait_meter.h"
#include "transport/policy/coding_rule.h"
#include "transport/policy/socket_count.h"

namespace gradwire::transport {
namespace {

/// One core writes 5 GB/s, or first codes 4 GB/s down to two thirds. Its socket holds 2 MB.
class SimulatedSender {
 public:
  /// Sends 128 MB, and returns the share of the pieces for which the rule gave this reason.
  double share_of(CodingReason reason, double link_rate) {
    constexpr std::size_t kPiece = 125'000;
    int count = 0;
    for (int i = 0; i < 1024; ++i) {
      const CodingDecision decision = rule_.decide(meter_.seconds_per_byte(), 1);
      count += decision.reason == reason ? 1 : 0;
      const std::size_t payload = decision.codes ? 2 * kPiece / 3 : kPiece;
      if (decision.codes) rule_.record_coding(kPiece, payload, kPiece / 4e9);
      const double work_s =
          (decision.codes ? kPiece / 4e9 : 0) + static_cast<double>(payload) / 5e9;
      const auto queued = static_cast<double>(sample_.backlog_bytes + payload);
      const double seconds = std::max(work_s, (queued - 2e6) / link_rate);
      sample_.time_s += seconds;
      sample_.written_bytes += payload;
      sample_.max_bytes_per_s = link_rate;
      sample_.unacknowledged_bytes = sample_.backlog_bytes =
          static_cast<std::size_t>(std::max(queued - seconds * link_rate, 0.0));
      meter_.add_work(std::chrono::nanoseconds(static_cast<std::int64_t>(1e9 * work_s)));
      if (sample_.time_s - mark_.time_s >= sampling_interval_s(1)) meter_.record(sample_, mark_);
    }
    return count / 1024.0;
  }

  void pause(double seconds) { sample_.time_s += seconds; }

 private:
  CodingRule rule_;
  WaitMeter meter_;
  WaitMeter::Mark mark_;
  LinkSample sample_{.sockets = 1};
};

TEST(CodingRule, FollowsALinkThatChangesEveryHourForAWeek) {
  using enum CodingReason;
  SimulatedSender sender;
  for (int hour = 0; hour < 7 * 24; ++hour, sender.pause(3600)) {
    const double rate = std::array{125e6, 12.5e9, 1250e6, 50e9}.at(hour % 4);
    const CodingReason expected = rate < 5e9 ? slow_link : fast_link;
    ASSERT_GT(sender.share_of(expected, rate), rate < 5e9 ? 0.9 : 0.3) << hour;
    ASSERT_EQ(sender.share_of(expected, rate), rate < 5e9 ? 1 : 63.0 / 64) << hour;
  }
}

TEST(CodingRule, CodesWhileTheCostIsUnknownAndIgnoresAColdOrDelayedMeasurement) {
  CodingRule rule;
  rule.record_coding(1000, 500, 1e-4);
  EXPECT_TRUE(rule.decide(0, 1).codes);
  EXPECT_EQ(rule.decide(0, 1).reason, CodingReason::unmeasured);
  for (const double seconds : {1e-6, 1e-6, 1.0}) rule.record_coding(1000, 500, seconds);
  EXPECT_TRUE(rule.decide(1e-9, 1).codes);
}

TEST(CodingRule, NeedsLessOfAWaitWithMoreThreadsOrMoreSavings) {
  const auto decide = [](std::size_t payload_bytes, double threads, Compression setting = {}) {
    CodingRule rule(setting);
    for (int i = 0; i < 3; ++i) rule.record_coding(1000, payload_bytes, 1e-6);
    const CodingDecision decision = rule.decide(0.5e-9, threads);
    return std::pair(decision.codes, decision.reason);
  };
  EXPECT_EQ(decide(700, 1), std::pair(false, CodingReason::fast_link));
  EXPECT_EQ(decide(700, 2), std::pair(true, CodingReason::slow_link));
  EXPECT_EQ(decide(400, 1), std::pair(true, CodingReason::slow_link));
  EXPECT_EQ(decide(1000, 8), std::pair(false, CodingReason::incompressible));
  EXPECT_EQ(decide(700, 1, Compression::always), std::pair(true, CodingReason::setting));
  EXPECT_EQ(decide(400, 1, Compression::never), std::pair(false, CodingReason::setting));
}

TEST(CodingRule, AProbeStaysDueUntilAPieceIsCoded) {
  CodingRule rule;
  for (int i = 0; i < 3; ++i) rule.record_coding(1000, 500, 1e-6);
  int allowed = 0;
  for (int i = 0; i < 100; ++i) allowed += rule.decide(0, 1).codes ? 1 : 0;
  EXPECT_EQ(allowed, 37);
  EXPECT_EQ(rule.decide(0, 1).reason, CodingReason::probe);
  rule.record_coding(1000, 500, 1e-6);
  EXPECT_FALSE(rule.decide(0, 1).codes);
}

// The coder takes 0.2 ms to reduce 20 kB to 10 kB, so it pays below about 400 Mbit/s.
TEST(CodingRule, AStrongCoderRunsOnlyWhileItShortensTheTransfer) {
  StrongCodingRule rule;
  const auto tried_pieces = [&](double megabits, double threads = 1, double seconds = 2e-4) {
    int count = 0;
    for (int i = -128; i < 640; ++i) {
      if (!rule.decide(8e-6 / megabits, threads)) continue;
      rule.record({.input_bytes = 20'000, .output_bytes = 10'000, .seconds = seconds});
      count += i >= 0 ? 1 : 0;
    }
    return count;
  };
  for (int round = 0; round < 100; ++round) {
    ASSERT_FALSE(rule.decide(0, 8));
    ASSERT_EQ(tried_pieces(300), 640);
    ASSERT_EQ(tried_pieces(1000), 10);  // These are probes.
    ASSERT_EQ(tried_pieces(1000, 4), 640);
    ASSERT_EQ(tried_pieces(300, 1, 1e-3), 10);  // The job has taken the core.
  }
}

struct SimulatedPath {
  double min_round_trip_s = 0.04;
  double socket_rate = 0;  ///< what TCP's window allows one socket
  double link_rate = 0;
  bool has_queue = true;  ///< a full link shows in the round trip
};

/// Returns the number of sockets at each millisecond of a sender that always has data.
std::vector<unsigned> simulate_sockets(const SimulatedPath& path, int seconds,
                                       SocketReason last_reason) {
  SocketCount count(1, 16);
  std::vector<unsigned> history;
  double now = 0;
  count.resume(now);
  for (int i = 0; i < 1000 * seconds; ++i) {
    now += 1e-3;
    const double offered = count.decision().count * path.socket_rate;
    const bool is_queueing = path.has_queue && offered >= path.link_rate;
    count.record(now, static_cast<std::size_t>(std::min(offered, path.link_rate) / 1000),
                 {
                     .min_round_trip_s = path.min_round_trip_s,
                     .round_trip_s = path.min_round_trip_s * (is_queueing ? 1.8 : 1.05),
                     .unsent_bytes = 1000,
                 });
    history.push_back(count.decision().count);
  }
  EXPECT_EQ(count.decision().reason, last_reason);
  return history;
}

TEST(SocketCount, GrowsUntilTheLinkIsFull) {
  EXPECT_EQ(
      simulate_sockets({.socket_rate = 2e6, .link_rate = 40e6}, 3, SocketReason::maximum).back(),
      16U);
  EXPECT_EQ(simulate_sockets({.socket_rate = 12e6, .link_rate = 40e6}, 30, SocketReason::full_link)
                .back(),
            4U);
}

TEST(SocketCount, StaysAtOneOnAFullLinkAndOnAShortPath) {
  EXPECT_EQ(std::ranges::max(simulate_sockets({.socket_rate = 50e6, .link_rate = 40e6}, 30,
                                              SocketReason::full_link)),
            1U);
  const SimulatedPath lan{.min_round_trip_s = 1e-4, .socket_rate = 2e6, .link_rate = 40e6};
  EXPECT_EQ(std::ranges::max(simulate_sockets(lan, 30, SocketReason::minimum)), 1U);
}

TEST(SocketCount, IsUndecidedUntilItsLastTrialHasEnded) {
  EXPECT_FALSE(SocketCount(3, 3).is_undecided());
  const TcpState waiting{.min_round_trip_s = 0.04, .round_trip_s = 0.042, .unsent_bytes = 1000};
  for (const unsigned useful : {1U, 4U, 16U}) {
    SocketCount count(1, 16);
    int ms = 0;
    for (; count.is_undecided() && ms < 10000; ++ms)
      count.record(1e-3 * ms, std::size_t{2000} * std::min(count.decision().count, useful),
                   waiting);
    EXPECT_LT(ms, 2500);
    EXPECT_EQ(count.decision().count, useful);
  }
}

TEST(SocketCount, DoesNotKeepSocketsForAGainThatPasses) {
  SocketCount count(1, 16);
  double now = 0;
  count.resume(now);
  const TcpState full{.min_round_trip_s = 0.04, .round_trip_s = 0.042, .unsent_bytes = 1000};
  for (int ms = 0, trial_ms = 0; ms < 10000; ++ms) {
    trial_ms += count.decision().count > 1 ? 1 : 0;
    const bool fills_queues = count.decision().count > 1 && trial_ms < 700;
    count.record(now += 1e-3, fills_queues ? 50000 : 40000, full);
  }
  EXPECT_EQ(count.decision().count, 1U);
}

TEST(SocketCount, TriesNothingWhileOneSocketSpeedsUp) {
  SocketCount count(1, 16);
  double now = 0;
  count.resume(now);
  const TcpState waiting{.min_round_trip_s = 0.04, .round_trip_s = 0.042, .unsent_bytes = 1000};
  for (std::size_t ms = 0; ms < 2000; ++ms) {
    count.record(now += 1e-3, ms * ms, waiting);
    ASSERT_EQ(count.decision().count, 1U);
  }
  EXPECT_EQ(count.decision().reason, SocketReason::speeding_up);
}

TEST(SocketCount, TakesBackSocketsThatDoNotHelpAndTriesThemRarely) {
  const std::vector<unsigned> history = simulate_sockets(
      {.socket_rate = 50e6, .link_rate = 40e6, .has_queue = false}, 200, SocketReason::no_gain);
  EXPECT_EQ(std::ranges::max(history), 4U);
  EXPECT_LT(std::ranges::count(history, 4U), std::ssize(history) / 20);
}

}  // namespace
}  // namespace gradwire::transport
