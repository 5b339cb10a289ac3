// What earns and costs credit. The driver describes the link behind these numbers.
#include <gtest/gtest.h>

#include "waiting_rule_driver.h"

namespace gradwire::transport {
namespace {

TEST(WaitingRule, TheCreditStartsAtTwoRepliesOrTwoFreeWaits) {
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 9}).credit_ms(), 20, 0.05);
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 11}).credit_ms(), 22, 0.05);
}

TEST(WaitingRule, ALaterConnectionInheritsCreditButNoLosses) {
  EXPECT_NEAR(RuleDriver::unmeasured().continue_from(RuleDriver().send(100'000)).credit_ms(), 22,
              0.05);
  EXPECT_NEAR(RuleDriver::unmeasured().continue_from(RuleDriver().waste(1000)).credit_ms(), 20,
              0.05);
}

TEST(WaitingRule, TheCreditEarnsTwoPercentOfTheTimeSinceTheFirstSend) {
  EXPECT_NEAR(RuleDriver().pass(500).send(100'000).credit_ms(), 22, 0.05);
  EXPECT_NEAR(RuleDriver().send(100'000).pass(500).send().credit_ms(), 30, 0.05);
  EXPECT_NEAR(RuleDriver().send(100'000).send(100'000).pass(150).send().credit_ms(), 24, 0.05);
}

TEST(WaitingRule, TheCreditHoldsSixteenMegabytesOrFourRepliesOrTwoFreeWaits) {
  EXPECT_NEAR(RuleDriver().send(1'000'000'000).credit_ms(), 16'000, 0.05);
  EXPECT_NEAR(RuleDriver::unmeasured().send(4'000'000'000).credit_ms(), 40, 0.05);
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 9000}).send(1'000'000'000).credit_ms(), 18'000, 0.05);
}

TEST(WaitingRule, AnEarlyReplyEarnsAQuarterOfTheGainOnce) {
  EXPECT_NEAR(RuleDriver().answered(30'000, 12).credit_ms(), 22, 0.05);
  EXPECT_NEAR(RuleDriver().answered(30'000, 12).reply().credit_ms(), 22, 0.05);
  EXPECT_NEAR(RuleDriver().answered(30'000, 24).credit_ms(), 20, 0.05);
}

TEST(WaitingRule, BytesThatAreStillAwaitedOrUnsentAreNoGainYet) {
  EXPECT_NEAR(RuleDriver().awaited(6000).answered(30'000, 12).credit_ms(), 21, 0.05);
  EXPECT_NEAR(RuleDriver().replace(30'000).write(16'000).pass(12).reply().credit_ms(), 21, 0.05);
}

TEST(WaitingRule, ALaterReplyEarnsTheGainOfTheRemainingBytes) {
  EXPECT_NEAR(RuleDriver().awaited(6000).answered(30'000, 12).awaited(0).reply().credit_ms(), 22,
              0.05);
}

TEST(WaitingRule, EveryReplyEarnsAQuarterOfTheFreeWaitThatItLeaves) {
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 100}).answered(0, 20).credit_ms(), 220, 0.05);
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 100}).answered(0, 20).pass(60).reply().credit_ms(), 230,
              0.05);
}

TEST(WaitingRule, AGainEarnsNothingWhileTheBurstHoldsUpItsSender) {
  EXPECT_NEAR(RuleDriver().hold().send(14'000).answered(30'000, 0).credit_ms(), 20.28, 0.05);
  EXPECT_NEAR(RuleDriver().hold().send(16'000).answered(30'000, 0).credit_ms(), 25.32, 0.05);
}

TEST(WaitingRule, AReplyLosesTheTimeAfterTheSavedBytesWouldHaveLeft) {
  EXPECT_NEAR(RuleDriver().answered(15'000, 10).send().credit_ms(), 20, 0.05);
  EXPECT_NEAR(RuleDriver().answered(15'000, 13).send().credit_ms(), 17, 0.05);
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 2}).answered(15'000, 13).send().credit_ms(), 19, 0.05);
}

TEST(WaitingRule, NoTimeIsLostWhileWrittenBytesAreLeaving) {
  EXPECT_NEAR(RuleDriver().replace(0).write(10'000).pass(13).reply().send().credit_ms(), 17, 0.05);
}

TEST(WaitingRule, LostTimeIsPaidOnce) {
  EXPECT_NEAR(RuleDriver().answered(0, 3).pass(2).reply().send().send().credit_ms(), 15, 0.05);
}

TEST(WaitingRule, AnEarlyReplyDoesNotCancelAnEarlierLoss) {
  EXPECT_NEAR(RuleDriver().answered(0, 5).answered(6000, 0).send().credit_ms(), 16, 0.05);
}

TEST(WaitingRule, SavingsAddUpOnlyWhileEarlierOnesAreAwaited) {
  EXPECT_NEAR(RuleDriver()
                  .replace(6000)
                  .awaited(6000)
                  .replace(6000)
                  .awaited(0)
                  .write(0)
                  .reply()
                  .credit_ms(),
              22, 0.05);
  EXPECT_NEAR(RuleDriver().replace(6000).replace(6000).write(0).reply().credit_ms(), 21, 0.05);
}

TEST(WaitingRule, SavedBytesWouldHaveFollowedTheWrittenOnes) {
  EXPECT_NEAR(RuleDriver().write(10'000).awaited(1).answered(6000, 15).send().credit_ms(), 19,
              0.05);
}

TEST(WaitingRule, APayloadReducesTheSavingButNotBelowZero) {
  EXPECT_NEAR(
      RuleDriver().write(0).replace(30'000).awaited(1).replace(30'000, 16'000).reply().credit_ms(),
      26, 0.05);
  EXPECT_NEAR(
      RuleDriver().write(0).replace(30'000).awaited(1).replace(30'000, 24'000).reply().credit_ms(),
      25, 0.05);
}

TEST(WaitingRule, ASendWasReadyIfItFollowsTheReplySoonerThanTheLostTime) {
  EXPECT_NEAR(RuleDriver().answered(0, 0.7).pass(0.69).send().credit_ms(), 19.3, 0.05);
  EXPECT_NEAR(RuleDriver().answered(0, 0.7).pass(0.71).send().credit_ms(), 20, 0.05);
}

TEST(WaitingRule, ASendWithinTheReactionTimeWasAlwaysReady) {
  EXPECT_NEAR(RuleDriver().answered(0, 0.1).pass(0.19).send().credit_ms(), 19.9, 0.05);
  EXPECT_NEAR(RuleDriver().answered(0, 0.1).pass(0.21).send().credit_ms(), 20, 0.05);
}

TEST(WaitingRule, ASendAfterMoreThanASchedulingDelayWasNeverReady) {
  EXPECT_NEAR(RuleDriver().answered(0, 5).pass(1.19).send().credit_ms(), 15, 0.05);
  EXPECT_NEAR(RuleDriver().answered(0, 5).pass(1.21).send().credit_ms(), 20, 0.05);
}

TEST(WaitingRule, ABurstPaysForItsHoldOnceWhenNoSendIsOpen) {
  EXPECT_NEAR(RuleDriver().hold().pass(1).open(1).send().credit_ms(), 20.02, 0.05);
  EXPECT_NEAR(RuleDriver().hold().pass(1).send().credit_ms(), 10.02, 0.05);
  EXPECT_NEAR(RuleDriver().hold().pass(1).send().pass(1).send().credit_ms(), 10.04, 0.05);
}

TEST(WaitingRule, ABurstLastsUntilTheLinkWouldHaveBecomeIdle) {
  EXPECT_NEAR(RuleDriver().buffer(100'000).send(50'000).hold().pass(39).send().credit_ms(), 21,
              0.05);
  EXPECT_NEAR(RuleDriver().buffer(100'000).send(50'000).hold().pass(41).send().credit_ms(), 11.02,
              0.05);
}

TEST(WaitingRule, ABurstPaysOnlyForTheHoldBeyondThatOfAFullSocket) {
  EXPECT_NEAR(RuleDriver().send(12'000).hold().pass(10).send().credit_ms(), 18.4, 0.05);
  EXPECT_NEAR(RuleDriver().send(18'000).hold().pass(10).send().credit_ms(), 20.4, 0.05);
}

TEST(WaitingRule, AWaitIsNoHoldWhileReceivingOrWithFreeWaits) {
  EXPECT_NEAR(RuleDriver().receiving().hold().pass(1).send().credit_ms(), 20.02, 0.05);
  EXPECT_NEAR(RuleDriver({.free_wait_ms = 1}).hold().pass(1).send().credit_ms(), 20.27, 0.05);
}

TEST(WaitingRule, EachPartOfAWaitCountsOnceAsHeldOrLost) {
  EXPECT_NEAR(RuleDriver()
                  .awaited(15'000)
                  .answered(15'000, 6)
                  .pass(6)
                  .reply()
                  .send()
                  .pass(1)
                  .send()
                  .credit_ms(),
              8.02, 0.05);
}

TEST(WaitingRule, SilenceCostsTheTimeSinceTheLastByteOrReply) {
  EXPECT_NEAR(RuleDriver().write(4000).pass(10).silence().credit_ms(), 14, 0.05);
  EXPECT_NEAR(RuleDriver().write(4000).pass(7).reply().pass(3).silence().credit_ms(), 17, 0.05);
}

TEST(WaitingRule, SilenceCostsNoCreditWhileReceiving) {
  EXPECT_NEAR(RuleDriver().receiving().unanswered(0, 10).credit_ms(), 20, 0.05);
}

TEST(WaitingRule, SilenceAfterAnOverdueWaitStopsTheHistoryAlthoughAnotherRankIsReceiving) {
  const auto after_gap_until = [](double ms) {
    RuleDriver rule;
    rule.write(0).wait(ms - 1, true).wait(1, false).wait(40, true);
    return rule.receiving().silence().obstacle();
  };
  EXPECT_EQ(after_gap_until(40), Obstacle::none);
  EXPECT_EQ(after_gap_until(41), Obstacle::peer_is_behind);
}

TEST(WaitingRule, OnlyThePartOfAWaitWithoutAReceiveIsAHold) {
  RuleDriver rule;
  rule.replace(15'000).write(0).wait(7, true).wait(3, false).reply().send();
  EXPECT_NEAR(rule.pass(1).send().credit_ms(), 17.02, 0.05);
}

}  // namespace
}  // namespace gradwire::transport
