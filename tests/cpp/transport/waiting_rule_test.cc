// When a piece may depend on the history. The driver describes the link behind these numbers.
#include <gtest/gtest.h>

#include "waiting_rule_driver.h"

namespace gradwire::transport {
namespace {

TEST(WaitingRule, AWaitPaysIfTheCompressedBytesWouldTakeLongerThanAReply) {
  EXPECT_FALSE(RuleDriver().would_pay(14'900));
  EXPECT_TRUE(RuleDriver().would_pay(15'100));
}

TEST(WaitingRule, AFreeWaitPaysIfItCoversAReply) {
  EXPECT_FALSE(RuleDriver({.free_wait_ms = 9}).would_pay(1));
  EXPECT_TRUE(RuleDriver({.free_wait_ms = 11}).would_pay(1));
}

TEST(WaitingRule, FreeWaitsValueAFastLinkAsASlowOne) {
  const RuleDriver rule({.free_wait_ms = 1, .bytes_per_s = 1e9});
  EXPECT_FALSE(rule.would_pay(1'490'000));
  EXPECT_TRUE(rule.would_pay(1'510'000));
  EXPECT_FALSE(RuleDriver({.bytes_per_s = 1e9}).would_pay(1'510'000));
}

TEST(WaitingRule, TheHistoryRestsOnceWasteHasUsedUpTheCredit) {
  EXPECT_TRUE(RuleDriver().waste(6600).allows());
  EXPECT_EQ(RuleDriver().waste(6700).obstacle(), Obstacle::frequent_repeats);
}

TEST(WaitingRule, AQuarterOfTheExpectedGainMakesUpForSlowReplies) {
  RuleDriver rule;
  rule.answered(0, 30).send();
  EXPECT_EQ(rule.obstacle(74'000), Obstacle::long_round_trip);
  EXPECT_EQ(rule.receiving().obstacle(74'000), Obstacle::long_round_trip);
  EXPECT_TRUE(rule.allows(77'000));
}

TEST(WaitingRule, NoExpectedGainMakesUpForASilentReceiver) {
  EXPECT_TRUE(RuleDriver().unanswered(0, 19).allows());
  EXPECT_EQ(RuleDriver().unanswered(0, 21).obstacle(), Obstacle::peer_is_behind);
}

TEST(WaitingRule, ASmallGainDoesNotCountAgainstTheCredit) {
  EXPECT_TRUE(RuleDriver({.free_wait_ms = 1}).answered(0, 20).send().allows_trial());
  EXPECT_FALSE(RuleDriver({.free_wait_ms = 1}).answered(0, 22).send().allows_trial());
}

TEST(WaitingRule, OnlyAReplyThatLosesTimeChangesTheReportedCause) {
  EXPECT_EQ(RuleDriver().waste(20'000).answered(3000, 1).send().obstacle(),
            Obstacle::frequent_repeats);
  EXPECT_EQ(RuleDriver().waste(20'000).answered(3000, 3).send().obstacle(),
            Obstacle::long_round_trip);
}

TEST(WaitingRule, FourMebibytesMayBeWastedAtFirst) {
  EXPECT_TRUE(RuleDriver::unmeasured().waste(4'194'304).allows());
  EXPECT_EQ(RuleDriver::unmeasured().waste(4'194'305).obstacle(), Obstacle::frequent_repeats);
}

TEST(WaitingRule, AShareOfAllTrafficMayBeWasted) {
  EXPECT_TRUE(RuleDriver::unmeasured().waste(4'194'304).send(512'000).waste(1000).allows());
  EXPECT_FALSE(RuleDriver::unmeasured().waste(4'194'304).send(512'000).waste(1001).allows());
}

TEST(WaitingRule, TrafficExcusesAtMostSixteenMegabytesOfWaste) {
  EXPECT_TRUE(RuleDriver::unmeasured().send(20'000'000'000).waste(16'000'000).allows());
  EXPECT_FALSE(RuleDriver::unmeasured().send(20'000'000'000).waste(16'000'001).allows());
}

TEST(WaitingRule, AShareOfTheSavingsMayBeWastedIfThePayloadIsBelowAnEighth) {
  EXPECT_TRUE(RuleDriver::unmeasured().waste(4'194'304).replace(24'000, 2999).waste(812).allows());
  EXPECT_FALSE(RuleDriver::unmeasured().waste(4'194'304).replace(24'000, 2999).waste(813).allows());
  EXPECT_FALSE(RuleDriver::unmeasured().waste(4'194'304).replace(24'000, 3000).waste(1).allows());
}

TEST(WaitingRule, ABacklogMayHoldUpASenderAsFarAsItsCreditGoes) {
  EXPECT_TRUE(RuleDriver().backlog(19'000).allows());
  EXPECT_EQ(RuleDriver().backlog(21'000).obstacle(), Obstacle::long_round_trip);
}

TEST(WaitingRule, ABacklogIsNoObstacleWhileReceivingOrWithFreeWaits) {
  EXPECT_TRUE(RuleDriver().receiving().backlog(1'000'000).allows());
  EXPECT_TRUE(RuleDriver({.free_wait_ms = 1}).backlog(1'000'000).allows());
}

TEST(WaitingRule, EarlierHoldsOfABurstAddToTheBacklog) {
  EXPECT_TRUE(RuleDriver().hold().backlog(9000).allows());
  EXPECT_FALSE(RuleDriver().hold().backlog(11'000).allows());
}

// The send raises the credit to 22 ms, and what exceeds the buffer would have blocked for 40 ms.
TEST(WaitingRule, ABurstMayHoldUpItsSenderAsLongAsAFullSocketWould) {
  EXPECT_TRUE(RuleDriver().buffer(40'000).send(100'000).backlog(61'000).allows());
  EXPECT_FALSE(RuleDriver().buffer(40'000).send(100'000).backlog(63'000).allows());
}

// The send raises the credit to 40 ms.
TEST(WaitingRule, ASenderWithSpaceInItsSocketAcceptsABacklogUpToItsCreditAndGain) {
  RuleDriver rule;
  rule.buffer(400'000).send(1'000'000);
  EXPECT_TRUE(rule.backlog(139'000).allows());
  EXPECT_EQ(rule.backlog(141'000).obstacle(), Obstacle::long_round_trip);
  EXPECT_TRUE(rule.receiving().allows());
}

TEST(WaitingRule, ASenderWithAHalfFullSocketAcceptsALongerBacklog) {
  EXPECT_FALSE(RuleDriver().buffer(400'000).send(1'000'000).backlog(199'999).allows());
  EXPECT_TRUE(RuleDriver().buffer(400'000).send(1'000'000).backlog(200'000).allows());
}

TEST(WaitingRule, ASenderMakesNoTrialBehindABacklogOfUnknownDuration) {
  EXPECT_EQ(RuleDriver::unmeasured().backlog(1).obstacle(1), Obstacle::long_round_trip);
  EXPECT_TRUE(RuleDriver::unmeasured().backlog(0).allows_trial());
  EXPECT_TRUE(RuleDriver::unmeasured().backlog(1).receiving().allows_trial());
  EXPECT_TRUE(RuleDriver().backlog(1).allows_trial());
}

TEST(WaitingRule, ATrialNeedsCreditForItsExpectedLoss) {
  EXPECT_FALSE(RuleDriver().waste(5000).allows(7400));
  EXPECT_TRUE(RuleDriver().waste(5000).allows(7600));
}

TEST(WaitingRule, OnlyWaitsThatPayFollowAFailedTrial) {
  EXPECT_FALSE(RuleDriver().answered(0, 2).send().allows(14'900));
  EXPECT_TRUE(RuleDriver().answered(0, 2).send().allows(15'100));
}

TEST(WaitingRule, ATrialThatHeldUpASendIsRepeatedAfterFiftyTimesAsMuchNewTraffic) {
  EXPECT_FALSE(RuleDriver().send(1'000'000).answered(0, 2).send(99'000).allows_trial());
  EXPECT_TRUE(RuleDriver().send(1'000'000).answered(0, 2).send(101'000).allows_trial());
}

TEST(WaitingRule, NewGainsBringTheNextTrialCloser) {
  RuleDriver rule;
  rule.answered(150'000, 0).receiving().silence();
  EXPECT_FALSE(rule.answered(57'000, 0).allows_trial());
  EXPECT_TRUE(rule.answered(3000, 0).allows_trial());
}

TEST(WaitingRule, APauseBringsTheNextTrialCloserByAtMostARoundTrip) {
  RuleDriver rule;
  rule.send().receiving().silence();
  for (int i = 0; i < 49; ++i) rule.pass(1000).send();
  EXPECT_FALSE(rule.allows_trial());
  EXPECT_TRUE(rule.pass(1000).send(1000).allows_trial());
}

TEST(WaitingRule, SilenceInACollectivePostponesTrialsOnlyIfItEndsOne) {
  EXPECT_FALSE(RuleDriver().receiving().open(14'900).silence().allows_trial());
  EXPECT_TRUE(RuleDriver().receiving().open(15'100).silence().allows_trial());
}

TEST(WaitingRule, ASenderSavesUpIfItsCreditCoveredLessThanHalfOfTheWait) {
  EXPECT_TRUE(RuleDriver().unanswered(59'000, 10).allows());
  EXPECT_EQ(RuleDriver().unanswered(61'000, 10).obstacle(), Obstacle::peer_is_behind);
  EXPECT_TRUE(RuleDriver({.free_wait_ms = 1}).unanswered(61'000, 10).allows());
}

TEST(WaitingRule, ASenderSavesUpForTwiceTheFailedWait) {
  EXPECT_FALSE(RuleDriver().unanswered(75'000, 10).send(490'000).allows());
  EXPECT_TRUE(RuleDriver().unanswered(75'000, 10).send(510'000).allows());
}

TEST(WaitingRule, ASenderSavesUpForNoMoreThanTheBytesWouldTake) {
  EXPECT_FALSE(RuleDriver().unanswered(75'000, 30).send(2'990'000).allows());
  EXPECT_TRUE(RuleDriver().unanswered(75'000, 30).send(3'010'000).allows());
}

TEST(WaitingRule, ASenderSavesUpForNoMoreThanTheCreditCanHold) {
  EXPECT_FALSE(RuleDriver::unmeasured().unanswered(300'000'000, 30).send(4'900'000'000).allows());
  EXPECT_TRUE(RuleDriver::unmeasured().unanswered(300'000'000, 30).send(5'100'000'000).allows());
}

TEST(WaitingRule, AReplyEndsTheSavingUp) {
  EXPECT_FALSE(RuleDriver().unanswered(75'000, 15).allows());
  EXPECT_TRUE(RuleDriver().unanswered(75'000, 15).reply().allows());
}

TEST(WaitingRule, WaitingLowersTheValueOfBytes) {
  EXPECT_FALSE(RuleDriver().answered(0, 5000).would_pay(29'000));
  EXPECT_TRUE(RuleDriver().answered(0, 5000).would_pay(31'000));
}

TEST(WaitingRule, ALaterConnectionInheritsTheRateAndGoesOnMeasuring) {
  const RuleDriver earlier;
  EXPECT_TRUE(RuleDriver::unmeasured().continue_from(earlier).would_pay(15'100));
  EXPECT_FALSE(RuleDriver::unmeasured().continue_from(earlier).measure(2e6).would_pay(15'100));
}

TEST(WaitingRule, ALaterConnectionInheritsTheSizeOfTheSendBuffer) {
  RuleDriver earlier;
  earlier.buffer(40'000);
  EXPECT_TRUE(
      RuleDriver::unmeasured().continue_from(earlier).send(100'000).backlog(61'000).allows());
  EXPECT_FALSE(
      RuleDriver::unmeasured().continue_from(earlier).send(100'000).backlog(63'000).allows());
}

}  // namespace
}  // namespace gradwire::transport
