// How long a sender waits. On the driver's link, that is at least 20.8 ms after its last byte.
#include <gtest/gtest.h>

#include "waiting_rule_driver.h"

namespace gradwire::transport {
namespace {

TEST(WaitingRule, PatienceLastsAsLongAsTheBytesWouldTakeAsFarAsTheCreditGoes) {
  EXPECT_NEAR(RuleDriver().write(0).awaited(28'500).deadline_ms(), 20.8 + 19, 0.05);
  EXPECT_NEAR(RuleDriver().write(0).awaited(31'500).deadline_ms(), 20.8 + 20, 0.05);
  EXPECT_NEAR(RuleDriver().write(0).awaited(31'500).receiving().deadline_ms(), 20.8 + 21, 0.05);
}

TEST(WaitingRule, TimeSpentReceivingProlongsAWaitThatNeedsCredit) {
  RuleDriver rule;
  rule.write(0).awaited(RuleDriver::kLargeBytes);
  EXPECT_NEAR(rule.wait(30, true).deadline_ms(), 20.8 + 20 + 30, 0.05);
  EXPECT_NEAR(rule.wait(10, false).wait(49, true).deadline_ms(), 20.8 + 20 + 79, 0.05);
  // The bytes themselves would have taken 100 ms, and no wait lasts longer.
  EXPECT_NEAR(rule.wait(2, true).deadline_ms(), 20.8 + 100, 0.05);
}

TEST(WaitingRule, LaterReceivesDoNotProlongAnOverdueWait) {
  RuleDriver rule;
  rule.write(0).awaited(RuleDriver::kLargeBytes).wait(30, true).wait(11, false).wait(9, true);
  EXPECT_NEAR(rule.receiving().deadline_ms(), 20.8 + 20 + 30, 0.05);
  EXPECT_NEAR(rule.write(0).deadline_ms(), 50 + 20.8 + 100, 0.05);
}

TEST(WaitingRule, ReceivingBeforeAWaitDoesNotProlongIt) {
  const auto awaiting = [](RuleDriver& rule) {
    return rule.awaited(RuleDriver::kLargeBytes).deadline_ms() - 20.8 - 20;
  };
  EXPECT_NEAR(awaiting(RuleDriver().write(0).wait(50, true).write(0)), 50, 0.05);
  EXPECT_NEAR(awaiting(RuleDriver().write(0).wait(50, true).reply()), 50 - 9.8, 0.05);
  EXPECT_NEAR(awaiting(RuleDriver().write(10'000).wait(9, true)), 10, 0.05);
  EXPECT_NEAR(awaiting(RuleDriver().write(10'000).wait(11, true)), 11, 0.05);
}

TEST(WaitingRule, DebtShortensNeitherTheUsualNorTheFreeWait) {
  EXPECT_NEAR(RuleDriver().write(0).waste(10'000).awaited(30'000).deadline_ms(), 20.8, 0.05);
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 5}).write(0).waste(10'000).awaited(30'000).deadline_ms(),
              20.8 + 5, 0.05);
}

TEST(WaitingRule, ASampledRoundTripCanOnlyProlongTheWait) {
  EXPECT_NEAR(RuleDriver().write(0).sample({.round_trip_ms = 8.8}).deadline_ms(), 20.8, 0.05);
  EXPECT_NEAR(RuleDriver().write(0).sample({.round_trip_ms = 10.8}).deadline_ms(), 20.8 + 1, 0.05);
}

TEST(WaitingRule, AReplyRestartsTheWaitARoundTripBeforeItCame) {
  EXPECT_NEAR(RuleDriver().answered(0, 8.8).deadline_ms(), 20.8, 0.05);
  EXPECT_NEAR(RuleDriver().answered(0, 10.8).deadline_ms(), 20.8 + 1, 0.05);
}

TEST(WaitingRule, TheWaitStartsWhenAllWrittenBytesHaveLeft) {
  EXPECT_NEAR(RuleDriver().write(5000).pass(4).write(5000).deadline_ms(), 20.8 + 10, 0.05);
  EXPECT_NEAR(RuleDriver().write(5000).pass(6).write(5000).deadline_ms(), 20.8 + 11, 0.05);
}

TEST(WaitingRule, PatienceDoesNotRunOutBeforeThePieceIsWritten) {
  EXPECT_NEAR(RuleDriver().write(5000).pass(4).replace(1500).deadline_ms(), 20.8 + 5, 0.05);
  EXPECT_NEAR(RuleDriver().write(5000).pass(1000).replace(1500).deadline_ms(), 20.8 + 1000, 0.05);
}

TEST(WaitingRule, UnacknowledgedBytesProlongTheWaitOnlyWhileTheLinkDelivers) {
  RuleDriver rule;
  rule.write(5000).pass(19.8);
  EXPECT_NEAR(rule.sample({.unacknowledged_bytes = 5000}).deadline_ms(), 20.8 + 5, 0.05);
  EXPECT_NEAR(rule.sample({.delivered_bytes = 1000, .unacknowledged_bytes = 4000}).deadline_ms(),
              20.8 + 14, 0.05);
}

TEST(WaitingRule, TheLastAcknowledgmentCanOnlyShortenTheWait) {
  EXPECT_NEAR(RuleDriver().write(5000).pass(13.8).sample({.delivered_bytes = 5000}).deadline_ms(),
              20.8 + 4, 0.05);
  EXPECT_NEAR(RuleDriver().write(5000).pass(15.8).sample({.delivered_bytes = 5000}).deadline_ms(),
              20.8 + 5, 0.05);
}

TEST(WaitingRule, TheWaitNeverStartsBeforeTheLastWrite) {
  EXPECT_NEAR(RuleDriver().write(5000).pass(1).sample({.delivered_bytes = 5000}).deadline_ms(),
              20.8, 0.05);
}

}  // namespace
}  // namespace gradwire::transport
