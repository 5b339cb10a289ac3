// HintRule, as SendPolicy applies it to a connection whose link has never been measured.
#include <gtest/gtest.h>

#include "transport/policy/send_policy.h"

namespace gradwire::transport {
namespace {

/// A sender on a node that is not receiving, where WaitingRule hardly waits at all.
class HintedSender {
 public:
  static constexpr std::size_t kBytes = std::size_t{1} << 20U;

  explicit HintedSender(double round_trip_s = 1e-4,
                        Compression compression = Compression::automatic)
      : options_{.compression = compression} {
    policy_.on_connected(round_trip_s, 1);
    policy_.on_history(std::nullopt);
  }

  SendPolicy* operator->() { return &policy_; }

  /// Starts an operation of one message, and returns what keeps it from using the history.
  Obstacle send(bool needs_peer, std::size_t bytes = kBytes) {
    now_ = {.time_s = now_.time_s + 0.01};
    policy_.on_send(now_, bytes, needs_peer);
    now_.open_bytes = bytes;
    OutgoingPiece piece;
    policy_.plan(piece, now_, bytes, SendPolicy::Load());
    may_store_ = piece.may_store;
    if (piece.obstacle == Obstacle::none) now_.awaited_bytes = bytes;
    policy_.on_write(now_.time_s, 100, false, TcpState());
    policy_.on_pieces_written(bytes);
    return piece.obstacle;
  }

  /// Returns whether the sender is still waiting after so much further silence.
  bool waits_for(double seconds) {
    now_.time_s += seconds;
    policy_.on_sample(now_, {.time_s = now_.time_s}, SendPolicy::Sampling::receiver);
    return !policy_.is_receiver_late();
  }

  /// Whether the history was allowed to store the last send.
  bool may_store() const { return may_store_; }

  /// The history has replaced all of the last send by references.
  void send_references() {
    EncodedPiece piece;
    piece.tally[SentAs::reference] = now_.open_bytes;
    policy_.on_dependent_piece(now_, now_.open_bytes, piece);
  }

  void see_round_trip(double seconds) {
    const LinkSample sample{.time_s = now_.time_s, .first_socket = {.min_round_trip_s = seconds}};
    policy_.on_sample(now_, sample, SendPolicy::Sampling::regular);
  }

  void get_reply() { get_reply_for(now_.awaited_bytes); }

  void get_reply_for(std::size_t bytes) {
    now_.awaited_bytes -= bytes;
    policy_.on_reply(now_, bytes);
  }

  void measure(double bytes_per_s) {
    LinkSample sample{.time_s = now_.time_s, .max_bytes_per_s = bytes_per_s, .is_link_full = true};
    for (int i = 0; i < 2; ++i) {
      sample.written_bytes += kBytes;
      policy_.on_sample(now_, sample, SendPolicy::Sampling::regular);
    }
  }

 private:
  Options options_;
  SendPolicy policy_{options_, true};
  SendPolicy::Situation now_{.time_s = 100};
  bool may_store_ = false;
};

bool outwaits_a_late_peer(double round_trip_s, bool needs_peer, std::size_t bytes) {
  HintedSender sender(round_trip_s);
  return sender.send(needs_peer, bytes) == Obstacle::none && sender.waits_for(0.1);
}

TEST(HintRule, CoversNamedOperationsThatOutlastHalfARoundTrip) {
  EXPECT_TRUE(outwaits_a_late_peer(4e-3, true, 4'000'001));
  EXPECT_FALSE(outwaits_a_late_peer(4e-3, true, 3'999'999));
  EXPECT_FALSE(outwaits_a_late_peer(1e-4, false, HintedSender::kBytes));
  EXPECT_TRUE(outwaits_a_late_peer(1e-4, true, 100'001));
  EXPECT_FALSE(outwaits_a_late_peer(1e-4, true, 99'999));
  EXPECT_TRUE(outwaits_a_late_peer(0, true, 65'537));
  EXPECT_FALSE(outwaits_a_late_peer(0, true, 65'536));
}

TEST(HintRule, CoversSmallerSendsIfTheLinkIsKnownToBeSlow) {
  // Two thirds of the bytes must take longer than the round trip and 0.2 ms.
  for (const std::size_t bytes : {44'999, 45'001}) {
    HintedSender sender;
    sender.measure(1e8);
    EXPECT_EQ(sender.send(true, bytes) == Obstacle::none && sender.waits_for(0.1), bytes > 45'000);
  }
}

TEST(HintRule, CoversSendsOnALongPathThatAreWorthAReply) {
  for (const std::size_t bytes : {6'029'999, 6'030'001}) {
    HintedSender sender(40e-3);
    sender.measure(1e8);
    EXPECT_EQ(sender.send(true, bytes) == Obstacle::none && sender.waits_for(0.9),
              bytes > 6'030'000);
  }
}

TEST(HintRule, AppliesOnceTcpHasSeenThatTheHandshakeWasDelayed) {
  for (const double later_s : {1e-4, 25e-3}) {
    HintedSender sender(25e-3);
    sender.see_round_trip(later_s);
    EXPECT_EQ(sender.send(true) == Obstacle::none && sender.waits_for(0.9), later_s < 25e-3);
  }
}

TEST(HintRule, AlwaysOutwaitsALatePeerWithoutAHintOnceThePathIsKnownToBeShort) {
  for (const double later_s : {0.9e-3, 1e-3}) {
    HintedSender sender(25e-3, Compression::always);
    sender.see_round_trip(later_s);
    EXPECT_EQ(sender.send(false) == Obstacle::none && sender.waits_for(0.2), later_s < 1e-3);
  }
}

TEST(HintRule, AlwaysStopsOutwaitingALatePeerWithoutAHintOnceThePathHasBecomeLong) {
  for (const double later_s : {0.9e-3, 1e-3}) {
    HintedSender sender(1e-4, Compression::always);
    sender.see_round_trip(later_s);
    sender.send(false);
    EXPECT_EQ(sender.waits_for(0.2), later_s < 1e-3);
  }
}

TEST(HintRule, StopsApplyingOnceThePathHasBecomeLong) {
  for (const double later_s : {1e-4, 25e-3}) {
    HintedSender sender;
    sender.see_round_trip(later_s);
    EXPECT_EQ(sender.send(true) == Obstacle::none && sender.waits_for(0.9), later_s < 25e-3);
  }
}

TEST(HintRule, EachWaitAgesTheRateByARoundTripHoweverLateThePeerIs) {
  HintedSender sender(50e-3);
  sender.measure(1e6);
  for (int step = 0; step < 100; ++step) {
    ASSERT_EQ(sender.send(true), Obstacle::none);
    ASSERT_TRUE(sender.waits_for(0.5));
    sender.get_reply();
    sender.get_reply();  // No send has waited for this one.
  }
  EXPECT_NEAR(1 / sender->link().seconds_per_byte(), 2e6, 1);
}

TEST(HintRule, OverlappingRepliesAgeTheRateOnce) {
  HintedSender sender(50e-3);
  sender.measure(1e6);
  for (int step = 0; step < 100; ++step) {
    ASSERT_EQ(sender.send(true), Obstacle::none);
    for (int message = 0; message < 4; ++message) sender.get_reply_for(HintedSender::kBytes / 4);
  }
  // 100 round trips take 5 s, in which the estimate doubles.
  EXPECT_NEAR(1 / sender->link().seconds_per_byte(), 2e6, 1);
}

TEST(HintRule, LetsTheHistoryStoreSendsThatWouldNotPayWithoutTheHint) {
  for (const bool needs_peer : {false, true}) {
    HintedSender sender;
    sender.send(needs_peer, 200'000);
    EXPECT_EQ(sender.may_store(), needs_peer);
  }
}

TEST(HintRule, ItsSavingsDoNotExcuseTheWasteOfOtherSends) {
  HintedSender sender;
  ASSERT_EQ(sender.send(false), Obstacle::none);
  // This exceeds the allowance by 1 MiB. A 16th of the following savings would make up for that.
  sender->on_repeat(5 * HintedSender::kBytes);
  for (int step = 0; step < 100; ++step) {
    ASSERT_EQ(sender.send(true), Obstacle::none);
    sender.send_references();
    sender.get_reply();
  }
  EXPECT_EQ(sender.send(false), Obstacle::frequent_repeats);
}

TEST(HintRule, NeitherNeedsNorSpendsCredit) {
  HintedSender sender;
  sender.send(false);
  ASSERT_FALSE(sender.waits_for(100));
  sender.get_reply();
  ASSERT_EQ(sender.send(false), Obstacle::peer_is_behind);
  for (int step = 0; step < 10; ++step) {
    const double credit_s = sender->knowledge().credit_s;
    EXPECT_EQ(sender.send(true), Obstacle::none);
    EXPECT_TRUE(sender.waits_for(0.9));
    sender.get_reply();
    EXPECT_GE(sender->knowledge().credit_s, credit_s);
  }
}

TEST(HintRule, GivesUpAfterASecondAndResumesWithTheNextReply) {
  HintedSender sender;
  sender.send(true);
  EXPECT_TRUE(sender.waits_for(0.99));
  EXPECT_FALSE(sender.waits_for(0.02));
  EXPECT_EQ(sender.send(true), Obstacle::peer_is_behind);
  sender.get_reply();
  EXPECT_EQ(sender.send(true), Obstacle::none);
}

TEST(HintRule, WaitsAsLongAsRepeatingWouldTakeOnAVerySlowLink) {
  HintedSender sender;
  sender.measure(HintedSender::kBytes / 4.0);
  sender.send(true);
  EXPECT_TRUE(sender.waits_for(0));
  EXPECT_TRUE(sender.waits_for(3.99));
  EXPECT_FALSE(sender.waits_for(0.02));
}

TEST(HintRule, PayloadsThatAreAlwaysWastedStayWithinABufferAndA512thOfTheTraffic) {
  constexpr std::size_t kPayloadBytes = HintedSender::kBytes / 4;
  HintedSender sender;
  std::size_t wasted_bytes = 0;
  for (int step = 0; step < 2048; ++step) {
    const Obstacle obstacle = sender.send(true);
    if (obstacle == Obstacle::frequent_repeats) continue;
    ASSERT_EQ(obstacle, Obstacle::none);
    sender->on_repeat(kPayloadBytes);
    wasted_bytes += kPayloadBytes;
  }
  EXPECT_NEAR(static_cast<double>(wasted_bytes), (4 + 2048.0 / 512) * HintedSender::kBytes,
              kPayloadBytes);
}

TEST(HintRule, SavingsMakeUpForAnOccasionalWaste) {
  const auto never_rests = [](int steps_per_waste) {
    HintedSender sender;
    for (int step = 0; step < 2000; ++step) {
      if (sender.send(true) != Obstacle::none) return false;
      if (step % steps_per_waste == 0) {
        sender->on_repeat(HintedSender::kBytes / 4);
      } else {
        sender.get_reply();
      }
    }
    return true;
  };
  EXPECT_TRUE(never_rests(9));
  EXPECT_FALSE(never_rests(7));
}

}  // namespace
}  // namespace gradwire::transport
