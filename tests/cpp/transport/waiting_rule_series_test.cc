// What the rule does to a series of operations. tests/simulator checks whole programs.
#include <gtest/gtest.h>

#include "waiting_rule_driver.h"

namespace gradwire::transport {
namespace {

constexpr double kSeriesLinkRate = 125e6;
constexpr std::size_t kLargeSend = 4'000'000;
constexpr std::size_t kSmallSend = 100'000;

/// One connection, on which each operation is one message that the history could replace.
class OperationSeries {
 public:
  explicit OperationSeries(double round_trip_s, double free_wait_s = 0)
      : rule_({
            .round_trip_ms = 1e3 * round_trip_s,
            .free_wait_ms = 1e3 * free_wait_s,
            .bytes_per_s = kSeriesLinkRate,
        }),
        round_trip_s_(round_trip_s) {}

  /// The receiver comes `late_s` after the message. Returns whether the history has served it.
  bool send(std::size_t bytes, double late_s = 0) {
    rule_.open(0).awaited(0).send(bytes).open(bytes);
    const double whole_s = static_cast<double>(bytes) / kSeriesLinkRate;
    plain_s_ += whole_s;
    if (rule_.allows(bytes)) {
      rule_.replace(bytes).write(0).awaited(bytes);
      const double reply_ms = rule_.time_ms() + 1e3 * (round_trip_s_ + late_s);
      while (rule_.time_ms() < reply_ms && !rule_.has_run_out()) rule_.pass(0.01);
      if (rule_.time_ms() >= reply_ms) {
        rule_.awaited(0).reply();
        return true;
      }
      rule_.silence();
    }
    rule_.pass(1e3 * whole_s);
    return false;
  }

  int count_served(int count, std::size_t bytes, double late_s = 0, double pause_s = 0) {
    int served = 0;
    for (int i = 0; i < count; ++i) {
      served += send(bytes, late_s) ? 1 : 0;
      rule_.pass(1e3 * pause_s);
      plain_s_ += pause_s;
    }
    return served;
  }

  /// The time so far, over that of sending everything whole.
  double slowdown() const { return rule_.time_ms() / 1e3 / plain_s_; }
  void receive_meanwhile() { rule_.receiving(); }

 private:
  RuleDriver rule_;
  double round_trip_s_;
  double plain_s_ = 0;
};

// Compressed, a large operation takes 21 ms on the link.
TEST(WaitingRule, ASeriesUsesTheHistoryOnlyIfItsRepliesComeSoonerThanItsBytes) {
  EXPECT_EQ(OperationSeries(0.015).count_served(100, kLargeSend), 100);
  OperationSeries far(0.040);
  EXPECT_LT(far.count_served(1000, kLargeSend), 50);
  EXPECT_LT(far.slowdown(), 1.02);
}

TEST(WaitingRule, SmallOperationsUseItIfNothingFollowsThem) {
  EXPECT_EQ(OperationSeries(0.010).count_served(100, kSmallSend, 0, 0.050), 100);
  OperationSeries series(0.010);
  series.count_served(10'000, kSmallSend);
  EXPECT_LT(series.slowdown(), 1.03);
}

// On a busy host, replies come late but the job is not waiting for them.
TEST(WaitingRule, ALateReplyCostsTimeOnlyIfASendFollowsItAtOnce) {
  for (const double pause_s : {0.002, 0.005})
    EXPECT_EQ(OperationSeries(0.010).count_served(100, kSmallSend, 0, pause_s), 100);
  EXPECT_LT(OperationSeries(0.010).count_served(100, kSmallSend, 0, 0.001), 10);
}

TEST(WaitingRule, AReceiverThatIsAlwaysLateCostsAFewPercent) {
  OperationSeries series(1e-4);
  EXPECT_EQ(series.count_served(1000, kLargeSend, 1), 0);
  EXPECT_LT(series.slowdown(), 1.03);
}

TEST(WaitingRule, TheGainReturnsAfterALateReceiverAndOutlastsSmallDelays) {
  OperationSeries series(1e-4);
  series.count_served(20, kLargeSend);
  EXPECT_FALSE(series.send(kLargeSend, 1));
  EXPECT_EQ(series.count_served(100, kLargeSend, 0.010), 100);
}

// A root may exit once its kernel has ended, and an open send would then be lost.
TEST(WaitingRule, EarlierGainsDoNotProlongTheWaitForASmallOperation) {
  OperationSeries series(1e-4);
  series.count_served(50, kLargeSend);
  EXPECT_FALSE(series.send(kSmallSend, 0.005));
}

TEST(WaitingRule, ARankThatAlsoWaitsForItsPeerNeedsNoCreditToBePatient) {
  EXPECT_FALSE(OperationSeries(1e-4).send(kLargeSend, 0.015));
  OperationSeries collective(1e-4);
  collective.receive_meanwhile();
  EXPECT_TRUE(collective.send(kLargeSend, 0.015));
  EXPECT_FALSE(collective.send(kLargeSend, 0.030));
  EXPECT_TRUE(collective.send(kLargeSend, 0.015));
}

TEST(WaitingRule, AFreeWaitAppliesToOperationsOfAnySize) {
  OperationSeries series(1e-4, 0.25);
  EXPECT_EQ(series.count_served(10, 4096, 0.2), 10);
  EXPECT_FALSE(series.send(4096, 0.3));
}

}  // namespace
}  // namespace gradwire::transport
