// The conditions that SendPolicy adds to those of its rules.
#include "transport/policy/send_policy.h"

#include <gtest/gtest.h>

namespace gradwire::transport {
namespace {

using Sampling = SendPolicy::Sampling;

/// The policy of a plugin's connection that has just got a large message.
class BusyPolicy {
 public:
  static constexpr double kStart = 100, kShort = 0.9e-3, kLong = 1e-3;
  static constexpr std::size_t kMessageBytes = std::size_t{1} << 20U;

  explicit BusyPolicy(double round_trip_s = kShort, unsigned sockets = 1, bool replaces_nccl = true)
      : options_{.min_sockets = sockets}, policy_(options_, replaces_nccl) {
    policy_.on_connected(round_trip_s, 16);
    policy_.on_history(std::nullopt);
    policy_.on_send({.time_s = kStart}, kMessageBytes);
    policy_.on_sockets(sockets, false);
  }

  SendPolicy* operator->() { return &policy_; }

  static SendPolicy::Situation at(double ms, std::size_t awaited_bytes = 0) {
    return {
        .time_s = kStart + ms / 1e3,
        .open_bytes = kMessageBytes,
        .awaited_bytes = awaited_bytes,
        .is_receiving = true,
    };
  }
  void sample(const SendPolicy::Situation& now, Sampling reason, LinkSample seen = LinkSample()) {
    seen.time_s = now.time_s;
    policy_.on_sample(now, seen, reason);
  }
  void see_round_trip(double seconds) {
    sample(at(0), Sampling::regular, {.first_socket = {.min_round_trip_s = seconds}});
  }
  void write(std::size_t bytes) { policy_.on_write(kStart, bytes, false, TcpState()); }
  Sampling before_piece(double ms, std::size_t bytes, Obstacle obstacle = Obstacle::none) const {
    const Bytes data(bytes);
    return policy_.sampling_before_piece(at(ms).time_s, {.data = data, .obstacle = obstacle});
  }
  Obstacle obstacle(Obstacle given = Obstacle::none) {
    OutgoingPiece piece;
    piece.obstacle = given;
    policy_.plan(piece, at(0), kMessageBytes, SendPolicy::Load());
    return piece.obstacle;
  }

 private:
  Options options_;
  SendPolicy policy_;
};

TEST(SendPolicy, LargePiecesSampleTheLinkRegularlyIfADecisionDependsOnIt) {
  EXPECT_EQ(BusyPolicy(BusyPolicy::kLong).before_piece(0, 8192), Sampling::regular);
  BusyPolicy policy;
  EXPECT_EQ(policy.before_piece(0, 8192), Sampling::none);
  policy->report_waits_to(std::make_shared<WaitMeter>());
  policy.sample(BusyPolicy::at(0), Sampling::regular);
  policy.sample(BusyPolicy::at(0.4), Sampling::backlog);
  EXPECT_EQ(policy.before_piece(0.5, 8192), Sampling::none);
  EXPECT_EQ(policy.before_piece(0.6, 8191), Sampling::none);
  EXPECT_EQ(policy.before_piece(0.6, 8192), Sampling::regular);
}

TEST(SendPolicy, SmallPiecesThatMayUseTheHistorySampleTheBacklogEvery64KiB) {
  BusyPolicy policy;
  policy.write(65'535);
  EXPECT_EQ(policy.before_piece(0, 131'071), Sampling::none);
  policy.write(1);
  EXPECT_EQ(policy.before_piece(0, 131'071), Sampling::backlog);
  EXPECT_EQ(policy.before_piece(0, 131'072), Sampling::none);
  EXPECT_EQ(policy.before_piece(0, 131'071, Obstacle::little_traffic), Sampling::none);
  policy.sample(BusyPolicy::at(0), Sampling::backlog);
  EXPECT_EQ(policy.before_piece(0, 131'071), Sampling::none);
}

TEST(SendPolicy, AReceiverHasStalledAfterFourMillisecondsAndTwoRoundTripsWithoutProgress) {
  BusyPolicy policy;
  EXPECT_EQ(policy->sampling_while_waiting(BusyPolicy::at(3.9)), Sampling::none);
  EXPECT_EQ(policy->sampling_while_waiting(BusyPolicy::at(4.1)), Sampling::receiver);
  policy.sample(BusyPolicy::at(5.9), Sampling::receiver, {.round_trip_s = 1e-3});
  EXPECT_FALSE(policy->is_receiver_stalled());
  policy.sample(BusyPolicy::at(6.1), Sampling::receiver, {.round_trip_s = 1e-3});
  EXPECT_TRUE(policy->is_receiver_stalled());
  EXPECT_EQ(policy->sampling_while_waiting(BusyPolicy::at(10)), Sampling::none);
  policy.sample(BusyPolicy::at(100), Sampling::receiver, {.round_trip_s = 1});
  EXPECT_TRUE(policy->is_receiver_stalled());
  policy.sample(BusyPolicy::at(200), Sampling::receiver, {.written_bytes = 1});
  EXPECT_FALSE(policy->is_receiver_stalled());
  EXPECT_FALSE(policy->is_receiver_late());
}

TEST(SendPolicy, AnOverdueReplyStopsTheHistoryUntilTheNextOne) {
  BusyPolicy policy(1e-4);
  const auto awaiting = [](double ms) { return BusyPolicy::at(ms, BusyPolicy::kMessageBytes); };
  policy.write(100);
  policy.sample(awaiting(1), Sampling::receiver);
  EXPECT_EQ(policy.obstacle(), Obstacle::none);
  EXPECT_EQ(policy->sampling_while_waiting(awaiting(1.9)), Sampling::none);
  EXPECT_EQ(policy->sampling_while_waiting(awaiting(2.1)), Sampling::receiver);
  policy.sample(awaiting(2.1), Sampling::receiver);
  EXPECT_EQ(policy.obstacle(), Obstacle::peer_is_behind);
  EXPECT_EQ(policy.obstacle(Obstacle::few_descriptors), Obstacle::few_descriptors);
  policy->on_reply(BusyPolicy::at(3), 0);
  EXPECT_EQ(policy.obstacle(), Obstacle::none);
}

TEST(SendPolicy, OnAShortPathTheReceiversPaceLimitsTheRateToTwiceAsMuch) {
  const auto seconds_per_byte = [](double round_trip_s, double arrival_s_per_byte) {
    BusyPolicy policy(round_trip_s);
    LinkSample seen{.max_bytes_per_s = 1e8, .is_link_full = true};
    for (int i = 0; i < 2; ++i) {
      seen.written_bytes += BusyPolicy::kMessageBytes;
      policy.sample(BusyPolicy::at(0), Sampling::regular, seen);
    }
    policy->on_receiver_report({.arrival_s_per_byte = 1});
    policy->on_receiver_report({.arrival_s_per_byte = arrival_s_per_byte});
    return policy->link().seconds_per_byte();
  };
  EXPECT_DOUBLE_EQ(seconds_per_byte(BusyPolicy::kShort, 0), 1e-8);
  EXPECT_DOUBLE_EQ(seconds_per_byte(BusyPolicy::kShort, 1.9e-8), 1e-8);
  EXPECT_DOUBLE_EQ(seconds_per_byte(BusyPolicy::kShort, 2.2e-8), 1.1e-8);
  EXPECT_DOUBLE_EQ(seconds_per_byte(BusyPolicy::kLong, 2.2e-8), 1e-8);
}

TEST(SendPolicy, TheRoundTripFollowsTcpsMinimumOnThisConnectionInBothDirections) {
  BusyPolicy policy(25e-3);
  for (const auto& [seen_s, expected_s] : {std::pair(0.0, 25e-3), {5e-3, 5e-3}, {9e-3, 9e-3}}) {
    policy.see_round_trip(seen_s);
    EXPECT_EQ(policy->link().round_trip_s(), expected_s);
  }
  KnownPeers::Peer earlier = policy->knowledge();
  earlier.link.restart();
  earlier.link.on_arrival(1e-6);
  const Options options;
  SendPolicy next(options, true);
  next.on_connected(40e-3, 1);
  next.on_history(earlier);
  EXPECT_EQ(next.link().round_trip_s(), 40e-3);
  EXPECT_EQ(next.link().seconds_per_byte(), LinkEstimate::kMinSecondsPerByte);
}

TEST(SendPolicy, APathThatTurnsOutToBeShortIsTreatedAsIfItHadAlwaysBeen) {
  BusyPolicy policy(25e-3);
  policy->on_receiver_report({.arrival_s_per_byte = 2e-8});
  // Data waits behind a steady queue of other connections, which looks like a limit of the window.
  const TcpState waiting{.min_round_trip_s = 25e-3, .round_trip_s = 25e-3, .unsent_bytes = 1};
  for (int ms = 0; policy->socket_count().decision().count == 1; ++ms) {
    ASSERT_LT(ms, 10'000);
    policy->on_write(BusyPolicy::at(ms).time_s, 100'000, false, waiting);
  }
  policy.see_round_trip(BusyPolicy::kLong);
  ASSERT_EQ(policy->socket_count().decision().reason, SocketReason::trial);

  policy.see_round_trip(BusyPolicy::kShort);
  policy->on_sockets(4, false);
  EXPECT_EQ(policy->sockets_in_use(), 1U);
  EXPECT_EQ(policy->socket_count().decision().reason, SocketReason::minimum);
  EXPECT_FALSE(policy->is_choosing_sockets() || policy->paces_socket(1));
  EXPECT_EQ(policy->piece_shift(524'288), 18);
  EXPECT_EQ(policy->unsent_limit(true), 0U);
  EXPECT_DOUBLE_EQ(policy->link().seconds_per_byte(), 1e-8);
}

TEST(SendPolicy, AQueueThatOutlastsTcpsMinimumLeavesNoTraceOnceItHasDrained) {
  BusyPolicy policy;
  policy->on_receiver_report({.arrival_s_per_byte = 2e-8});
  // No further report would replace this one on a long path.
  policy.see_round_trip(BusyPolicy::kLong);
  EXPECT_EQ(policy->link().seconds_per_byte(), LinkEstimate::kMinSecondsPerByte);
  EXPECT_EQ(policy->piece_shift(524'288), 17);

  policy.see_round_trip(BusyPolicy::kShort);
  EXPECT_DOUBLE_EQ(policy->link().seconds_per_byte(), 1e-8);
  EXPECT_EQ(policy->piece_shift(524'288), 18);
  EXPECT_EQ(policy->unsent_limit(true), 0U);
}

TEST(SendPolicy, OnlySocketsThatNcclWouldNotOpenArePacedOnALongPath) {
  for (const unsigned of_nccl : {1U, 4U}) {
    const Options options{.min_sockets = 8, .unpaced_sockets = of_nccl};
    for (const double round_trip_s : {BusyPolicy::kShort, BusyPolicy::kLong}) {
      SendPolicy policy(options, true);
      policy.on_connected(round_trip_s, 16);
      EXPECT_FALSE(policy.paces_socket(of_nccl - 1));
      EXPECT_EQ(policy.paces_socket(of_nccl), round_trip_s == BusyPolicy::kLong);
    }
  }
}

TEST(SendPolicy, AMomentBetweenTwoReceivesDoesNotEndTheWaitForALateNode) {
  BusyPolicy policy(1e-4);
  LinkSample slow{.max_bytes_per_s = 1e6, .is_link_full = true};
  for (int i = 0; i < 2; ++i) {
    slow.written_bytes += BusyPolicy::kMessageBytes;
    policy.sample(BusyPolicy::at(0), Sampling::regular, slow);
  }
  policy.write(100);
  const auto is_late_at = [&](double ms, bool is_receiving) {
    SendPolicy::Situation now = BusyPolicy::at(ms, BusyPolicy::kMessageBytes);
    now.is_receiving = is_receiving;
    policy.sample(now, Sampling::receiver, slow);
    return policy->is_receiver_late();
  };
  for (int ms = 1; ms <= 130; ++ms) ASSERT_FALSE(is_late_at(ms, ms != 130)) << ms;
  EXPECT_TRUE(is_late_at(132, true));
}

TEST(SendPolicy, OnlySeveralSocketsOnAShortPathAreHeldBackFromAFullQueue) {
  BusyPolicy one;
  BusyPolicy far(BusyPolicy::kLong, 4);
  BusyPolicy policy(BusyPolicy::kShort, 4);
  EXPECT_FALSE(policy->holds_back());
  for (BusyPolicy* const each : {&one, &far, &policy}) each->write(1'000'000);
  EXPECT_FALSE(one->holds_back() || far->holds_back());
  EXPECT_TRUE(policy->holds_back());

  policy.sample(BusyPolicy::at(0), Sampling::regular, {.device_queue_bytes = 1'000'000});
  EXPECT_EQ(policy->sampling_before_write(BusyPolicy::at(0.6).time_s), Sampling::none);
  EXPECT_EQ(policy->sampling_before_write(BusyPolicy::at(0.8).time_s), Sampling::regular);
  policy.write(1);
  EXPECT_EQ(policy->sampling_before_write(BusyPolicy::kStart), Sampling::regular);
  policy.sample(BusyPolicy::at(5), Sampling::receiver, {.device_queue_bytes = 1'000'000});
  EXPECT_FALSE(policy->holds_back());
}

TEST(SendPolicy, TheKernelBuffersAsMuchAsForNcclWhereARankCouldGoOn) {
  EXPECT_EQ(BusyPolicy()->unsent_limit(true), 0U);
  EXPECT_EQ(BusyPolicy(BusyPolicy::kLong)->unsent_limit(true), 512U << 10U);
  EXPECT_EQ(BusyPolicy(BusyPolicy::kLong)->unsent_limit(false), 0U);
  EXPECT_EQ(BusyPolicy(BusyPolicy::kLong, 1, false)->unsent_limit(false), 512U << 10U);
  EXPECT_EQ(BusyPolicy(BusyPolicy::kLong, 4)->unsent_limit(false), 128U << 10U);
  EXPECT_EQ(BusyPolicy(BusyPolicy::kShort, 4)->unsent_limit(true), 0U);
  EXPECT_EQ(BusyPolicy(BusyPolicy::kShort, 4, false)->unsent_limit(true), 256U << 10U);
  BusyPolicy policy(BusyPolicy::kLong, 4);
  policy.sample(BusyPolicy::at(5), Sampling::receiver);
  EXPECT_EQ(policy->unsent_limit(true), 0U);
  policy->on_sockets(3, true);
  EXPECT_EQ(policy->unsent_limit(true), 32U << 10U);
}

/// Returns the sockets that a connection wants after its one socket has had a backlog for 20 ms.
unsigned sockets_behind_backlog(double bytes_per_s, std::size_t device_queue_bytes,
                                const SendPolicy::Load& load,
                                double round_trip_s = BusyPolicy::kShort, double delay_s = 2.4e-4) {
  BusyPolicy policy(round_trip_s);
  OutgoingPiece piece;
  policy->plan(piece, BusyPolicy::at(0), BusyPolicy::kMessageBytes, load);
  LinkSample sample{
      .backlog_bytes = 500'000,
      .device_queue_bytes = device_queue_bytes,
      .max_bytes_per_s = bytes_per_s,
      .delay_s = delay_s,
      .is_link_full = true,
      .sockets = 1,
  };
  for (int ms = 0; ms < 20; ++ms) {
    sample.written_bytes += static_cast<std::uint64_t>(bytes_per_s / 1e3);
    policy.sample(BusyPolicy::at(ms), Sampling::regular, sample);
  }
  return policy->socket_count().decision().count;
}

TEST(SendPolicy, AFastFlowBehindAFreeCardGetsFurtherSocketsIfThreadsAreSpare) {
  EXPECT_EQ(sockets_behind_backlog(430e6, 70'000, {.threads = 3}), 4U);
  EXPECT_EQ(sockets_behind_backlog(1900e6, 0, {.threads = 3}), 4U);
  EXPECT_EQ(sockets_behind_backlog(410e6, 70'000, {.threads = 3}), 1U);
  EXPECT_EQ(sockets_behind_backlog(430e6, 70'001, {.threads = 3}), 1U);
  EXPECT_EQ(sockets_behind_backlog(430e6, 70'000, {.threads = 2.9}), 1U);
  EXPECT_EQ(sockets_behind_backlog(430e6, 70'000, {.threads = 3, .is_overloaded = true}), 1U);
  EXPECT_EQ(sockets_behind_backlog(430e6, 70'000, {.threads = 3}, BusyPolicy::kLong), 1U);
  EXPECT_EQ(sockets_behind_backlog(430e6, 0, {.threads = 3}, BusyPolicy::kShort, 2.6e-4), 4U);
}

TEST(SendPolicy, PiecesAreSmallerInSmallMessagesAndOnSlowStripedPaths) {
  EXPECT_EQ(BusyPolicy()->piece_shift(524'288), 18);
  EXPECT_EQ(BusyPolicy()->piece_shift(524'287), 17);
  EXPECT_EQ(BusyPolicy(BusyPolicy::kLong)->piece_shift(524'288), 17);
  BusyPolicy striped(BusyPolicy::kLong, 4);
  striped.sample(BusyPolicy::at(0), Sampling::regular, {.socket_bytes_per_s = 190e6});
  EXPECT_EQ(striped->piece_shift(524'288), 15);
  striped.sample(BusyPolicy::at(1), Sampling::regular, {.socket_bytes_per_s = 210e6});
  EXPECT_EQ(striped->piece_shift(524'288), 17);
}

}  // namespace
}  // namespace gradwire::transport
