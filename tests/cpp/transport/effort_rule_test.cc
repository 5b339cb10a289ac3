#include "transport/policy/effort_rule.h"

#include <gtest/gtest.h>

#include "transport/link/load_meter.h"

namespace gradwire::transport {
namespace {

EffortRule::Conditions full_link(double gigabits, double threads = 1) {
  return {
      .wait_s_per_byte = 8e-9 / gigabits,
      .link_s_per_byte = 8e-9 / gigabits,
      .threads = threads,
  };
}

/// A codec whose coders all take 0.4 ns per byte.
class TimedCodec {
 public:
  explicit TimedCodec(Compression setting = Compression::automatic) : rule_(setting) {}

  SentAs send(const EffortRule::Conditions& conditions, std::size_t kind, std::size_t percent) {
    OutgoingPiece piece;
    rule_.plan(piece, conditions);
    if (piece.effort == Effort::low) return SentAs::faster_uncoded;
    EncodedPiece encoded;
    encoded.data_kind = kind;
    if (!piece.uncoded_kinds.at(kind)) encoded.coding = sample(percent);
    last_ = rule_.record(encoded);
    return piece.uncoded_kinds.at(kind).value_or(SentAs::coded);
  }

  /// These return how many of 640 pieces were coded, once the rule had settled.
  int coded_gradients(const EffortRule::Conditions& conditions) {
    return count([&] { return send(conditions, 0, 67) == SentAs::coded; });
  }
  int deltas(const EffortRule::Conditions& conditions) {
    return count([&] {
      OutgoingPiece piece;
      rule_.plan(piece, conditions);
      EncodedPiece encoded;
      if (piece.makes_deltas) encoded.delta_coding = sample(10);
      rule_.record(encoded);
      return piece.makes_deltas;
    });
  }

  CodingReason last_reason() const { return last_.reason; }

 private:
  static CodingSample sample(std::size_t percent) {
    return {.input_bytes = 100'000, .output_bytes = 1000 * percent, .seconds = 4e-5};
  }
  static int count(const auto& is_coded) {
    int coded = 0;
    for (int i = -64; i < 640; ++i) coded += is_coded() && i >= 0 ? 1 : 0;
    return coded;
  }

  EffortRule rule_;
  CodingDecision last_;
};

// A saving of 5% needs a wait of 2 ns per byte, and one of a third 0.3 ns.
TEST(EffortRule, DataThatCompressesPoorlyDoesNotStopOtherDataOnItsConnection) {
  TimedCodec codec;
  int poor = 0;
  for (int round = 0; round < 20; ++round) {
    for (int i = 0; i < 50; ++i)
      poor += codec.send(full_link(10), 1, 95) == SentAs::incompressible ? 1 : 0;
    EXPECT_NE(codec.last_reason(), CodingReason::fast_link);
    for (int i = 0; i < 8; ++i) ASSERT_EQ(codec.send(full_link(10), 0, 67), SentAs::coded);
  }
  EXPECT_GT(poor, 970);
  EXPECT_EQ(codec.send(full_link(3), 1, 95), SentAs::coded);
}

TEST(EffortRule, AKindOfDataIsCodedAgainOnceItCompresses) {
  TimedCodec codec;
  for (int i = 0; i < 1000; ++i) codec.send(full_link(10), 0, 99);
  codec.coded_gradients(full_link(10));
  EXPECT_EQ(codec.coded_gradients(full_link(10)), 640);
}

// Both ends together take 0.8 ns to save 0.9 bytes, which the link sends as fast at 9 Gbit/s.
TEST(EffortRule, DeltasStopWhereTheyTakeLongerThanTheLinkWould) {
  TimedCodec codec;
  ASSERT_EQ(codec.coded_gradients({}), 10);  // These are probes.
  EXPECT_EQ(codec.deltas({.link_s_per_byte = 8e-9 / 8}), 640);
  EXPECT_EQ(codec.deltas({.link_s_per_byte = 8e-9 / 10}), 10);
  EXPECT_EQ(codec.deltas({.link_s_per_byte = 8e-9 / 10, .threads = 2}), 640);
  EXPECT_EQ(codec.deltas(full_link(10)), 640);
  EXPECT_EQ(TimedCodec(Compression::always).deltas({}), 640);
}

// For gradients, that point is at 3.3 Gbit/s.
TEST(EffortRule, WithoutCpuTimeLeftCodingHasToOutrunTheLink) {
  const auto overloaded = [](double gigabits, double threads = 1) {
    EffortRule::Conditions conditions = full_link(gigabits, threads);
    conditions.is_cpu_bound = true;
    return conditions;
  };
  TimedCodec codec;
  EXPECT_EQ(codec.coded_gradients(overloaded(3)), 640);
  EXPECT_EQ(codec.coded_gradients(overloaded(4)), 10);
  EXPECT_EQ(codec.deltas(overloaded(10)), 10);
  EXPECT_EQ(codec.coded_gradients(overloaded(10, 4)), 640);
  EXPECT_EQ(codec.coded_gradients(full_link(10)), 640);
}

TEST(EffortRule, BusyCoresKeepCodingOnASlowLinkWhoseRateIsUnknown) {
  EffortRule::Conditions conditions{
      .wait_s_per_byte = 4e-9,
      .link_s_per_byte = 5e-10,
      .is_cpu_bound = true,
  };
  EXPECT_EQ(TimedCodec().coded_gradients(conditions), 10);
  conditions.slow_wait_s_per_byte = 8e-9;
  EXPECT_EQ(TimedCodec().coded_gradients(conditions), 640);
}

TEST(EffortRule, OnlyLastingSlownessRaisesTheCostOfCoding) {
  const auto codes = [](int interval) {
    CodingRule rule;
    for (int i = 1; i <= 100; ++i)
      rule.record_coding(100'000, 67'000, i > 3 && i % interval == 0 ? 4e-3 : 4e-5);
    return rule.decide(6e-10, 1).codes;  // This wait is twice what the true cost needs.
  };
  EXPECT_TRUE(codes(4));
  EXPECT_FALSE(codes(1));
}

TEST(EffortRule, SumsGetTheirSlowerCoderOnlyIfTheThreadsHaveTime) {
  const auto codes_sums = [](EffortRule::Conditions conditions, bool is_cpu_bound = false,
                             Compression setting = Compression::automatic) {
    OutgoingPiece piece;
    conditions.is_cpu_bound = is_cpu_bound;
    EffortRule(setting).plan(piece, conditions);
    return piece.codes_sums;
  };
  EXPECT_TRUE(codes_sums(full_link(3.9)));
  EXPECT_FALSE(codes_sums(full_link(4.1)));
  EXPECT_TRUE(codes_sums(full_link(10, 3)));
  EXPECT_FALSE(codes_sums(full_link(2.5), true));
  EXPECT_TRUE(codes_sums(full_link(100), true, Compression::always));
}

TEST(LoadMeter, AProcessIsOverloadedFromWhenItIsBusyWithoutWaitsUntilItIsHalfIdle) {
  LoadMeter meter;
  double time_s = 0;
  double work_s = 0;
  const auto is_overloaded = [&](double busy_share, unsigned awaited_pieces, double pause_s = 0) {
    time_s += pause_s;
    for (unsigned i = 0; i < LoadMeter::kPiecesPerPeriod; ++i) {
      time_s += 2e-4;
      work_s += 4 * 2e-4 * busy_share;
      meter.record(
          {.time_s = time_s, .work_s = work_s, .threads = 4, .has_waited = i < awaited_pieces});
    }
    return meter.is_overloaded();
  };
  EXPECT_FALSE(is_overloaded(0.75, 0));
  EXPECT_FALSE(is_overloaded(1, 16));
  EXPECT_TRUE(is_overloaded(0.85, 15));
  EXPECT_TRUE(is_overloaded(0.85, 0, 10));
  EXPECT_TRUE(is_overloaded(0.55, 32));
  EXPECT_FALSE(is_overloaded(0.45, 0));
}

}  // namespace
}  // namespace gradwire::transport
