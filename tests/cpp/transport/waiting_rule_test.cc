// The rule's single decisions. tests/simulator checks what they do to whole programs.
#include "transport/policy/waiting_rule.h"

#include <gtest/gtest.h>

namespace gradwire::transport {
namespace {

constexpr double kLinkRate = 125e6;
constexpr std::size_t kLargeOperation = 4'000'000;
constexpr std::size_t kSmallOperation = 100'000;

LinkSample full_link_sample(std::uint64_t acknowledged_bytes, double bytes_per_s = kLinkRate) {
  return {
      .written_bytes = acknowledged_bytes,
      .max_bytes_per_s = bytes_per_s,
      .is_link_full = true,
  };
}

/// One connection, on which each operation is one message that the history could replace.
class RuleDriver {
 public:
  explicit RuleDriver(double round_trip_s, double free_wait_s = 0)
      : rule_(round_trip_s, free_wait_s), round_trip_s_(round_trip_s) {
    for (std::uint64_t i = 1; i <= 3; ++i) rule_.on_sample(full_link_sample(i * kLargeOperation));
  }

  /// The receiver comes `late_s` after the message. Returns whether the history has served it.
  bool send(std::size_t bytes, double late_s = 0) {
    rule_.on_send(now(0, 0), bytes);
    const double whole_s = static_cast<double>(bytes) / kLinkRate;
    plain_s_ += whole_s;
    if (rule_.obstacle(now(bytes, 0)) == Obstacle::none) {
      rule_.on_dependent_piece(now(bytes, 0), bytes, 0);
      rule_.on_write(time_s_, 0);
      const double reply_s = time_s_ + round_trip_s_ + late_s;
      while (time_s_ < reply_s && !rule_.has_run_out(now(bytes, bytes))) time_s_ += 1e-5;
      if (time_s_ >= reply_s) {
        rule_.on_reply(now(bytes, 0));
        return true;
      }
      rule_.on_silence(now(bytes, bytes));
    }
    time_s_ += whole_s;
    return false;
  }

  int count_served(int count, std::size_t bytes, double late_s = 0, double pause_s = 0) {
    int served = 0;
    for (int i = 0; i < count; ++i) {
      served += send(bytes, late_s) ? 1 : 0;
      time_s_ += pause_s;
      plain_s_ += pause_s;
    }
    return served;
  }

  /// The time so far, over that of sending everything whole.
  double slowdown() const { return (time_s_ - kStart) / plain_s_; }
  void receive_meanwhile() { is_receiving_ = true; }

 private:
  static constexpr double kStart = 1000;

  WaitingRule::Situation now(std::size_t open_bytes, std::size_t awaited_bytes) const {
    return {
        .time_s = time_s_,
        .open_bytes = open_bytes,
        .awaited_bytes = awaited_bytes,
        .is_receiving = is_receiving_,
    };
  }

  WaitingRule rule_;
  double round_trip_s_;
  double time_s_ = kStart;
  double plain_s_ = 0;
  bool is_receiving_ = false;
};

// Compressed, a large operation takes 21 ms on the link.
TEST(WaitingRule, ASeriesUsesTheHistoryOnlyIfItsRepliesComeSoonerThanItsBytes) {
  EXPECT_EQ(RuleDriver(0.015).count_served(100, kLargeOperation), 100);
  RuleDriver far(0.040);
  EXPECT_LT(far.count_served(1000, kLargeOperation), 50);
  EXPECT_LT(far.slowdown(), 1.02);
}

TEST(WaitingRule, SmallOperationsUseItIfNothingFollowsThem) {
  EXPECT_EQ(RuleDriver(0.010).count_served(100, kSmallOperation, 0, 0.050), 100);
  RuleDriver series(0.010);
  series.count_served(10'000, kSmallOperation);
  EXPECT_LT(series.slowdown(), 1.03);
}

// On a busy host, replies come late but the job is not waiting for them.
TEST(WaitingRule, ALateReplyCostsTimeOnlyIfASendFollowsItAtOnce) {
  for (const double pause_s : {0.002, 0.005})
    EXPECT_EQ(RuleDriver(0.010).count_served(100, kSmallOperation, 0, pause_s), 100);
  EXPECT_LT(RuleDriver(0.010).count_served(100, kSmallOperation, 0, 0.001), 10);
}

TEST(WaitingRule, AReceiverThatIsAlwaysLateCostsAFewPercent) {
  RuleDriver driver(1e-4);
  EXPECT_EQ(driver.count_served(1000, kLargeOperation, 1), 0);
  EXPECT_LT(driver.slowdown(), 1.03);
}

TEST(WaitingRule, TheGainReturnsAfterALateReceiverAndOutlastsSmallDelays) {
  RuleDriver driver(1e-4);
  driver.count_served(20, kLargeOperation);
  EXPECT_FALSE(driver.send(kLargeOperation, 1));
  EXPECT_EQ(driver.count_served(100, kLargeOperation, 0.010), 100);
}

// A root may exit once its kernel has ended, and an open send would then be lost.
TEST(WaitingRule, EarlierGainsDoNotProlongTheWaitForASmallOperation) {
  RuleDriver driver(1e-4);
  driver.count_served(50, kLargeOperation);
  EXPECT_FALSE(driver.send(kSmallOperation, 0.005));
}

TEST(WaitingRule, ARankThatAlsoWaitsForItsPeerNeedsNoCreditToBePatient) {
  EXPECT_FALSE(RuleDriver(1e-4).send(kLargeOperation, 0.015));
  RuleDriver collective(1e-4);
  collective.receive_meanwhile();
  EXPECT_TRUE(collective.send(kLargeOperation, 0.015));
  EXPECT_FALSE(collective.send(kLargeOperation, 0.030));
  EXPECT_TRUE(collective.send(kLargeOperation, 0.015));
}

TEST(WaitingRule, AFreeWaitAppliesToOperationsOfAnySize) {
  RuleDriver driver(1e-4, 0.25);
  EXPECT_EQ(driver.count_served(10, 4096, 0.2), 10);
  EXPECT_FALSE(driver.send(4096, 0.3));
}

TEST(WaitingRule, PatienceDoesNotRunOutBeforeThePieceIsWritten) {
  WaitingRule rule(1e-4);
  rule.on_write(1000, 1);
  rule.on_dependent_piece({.time_s = 2000, .open_bytes = kLargeOperation}, kLargeOperation, 0);
  EXPECT_FALSE(rule.has_run_out({.time_s = 2000.001, .awaited_bytes = kLargeOperation}));
}

TEST(RateEstimate, IgnoresSlowStartIdleLinksStaleRatesAndOneBurst) {
  RateEstimate rate;
  std::uint64_t bytes = 0;
  for (int i = 0; i < 10; ++i) {
    rate.record({.written_bytes = bytes += kLargeOperation, .max_bytes_per_s = 1e6});
    rate.record(
        full_link_sample(bytes += kLargeOperation, std::numeric_limits<double>::infinity()));
    rate.record(full_link_sample(bytes += 1000, 1e6));
  }
  EXPECT_EQ(rate.seconds_per_byte(), RateEstimate::kMinSecondsPerByte);
  for (const double sample : {1e9, kLinkRate / 4, kLinkRate, kLinkRate / 2})
    rate.record(full_link_sample(bytes += kLargeOperation, sample));
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
}

/// Delivers pieces of 128 kB, for which the kernel reports `bytes_per_s`.
void deliver(RateEstimate& rate, LinkSample& sample, int pieces, double bytes_per_s,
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

TEST(RateEstimate, BurstsRaiseARateThatWasMeasuredBehindABacklogOnlyIfTheyAreSustained) {
  RateEstimate rate;
  LinkSample sample;
  deliver(rate, sample, 100, kLinkRate, 128e3 / kLinkRate, 1'000'000);
  deliver(rate, sample, 100, 10 * kLinkRate, 0.1, 0);
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
  deliver(rate, sample, 100, 10 * kLinkRate, 128e3 / (10 * kLinkRate), 0);
  EXPECT_EQ(rate.seconds_per_byte(), 1 / (10 * kLinkRate));
}

TEST(RateEstimate, RisesWhileItIsReliedOnWithoutANewSample) {
  RateEstimate rate;
  for (std::uint64_t i = 1; i <= 2; ++i) rate.record(full_link_sample(i * kLargeOperation));
  rate.age(10);
  EXPECT_EQ(rate.seconds_per_byte(), 0.25 / kLinkRate);
  rate.record(full_link_sample(3 * kLargeOperation));
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
}

}  // namespace
}  // namespace gradwire::transport
