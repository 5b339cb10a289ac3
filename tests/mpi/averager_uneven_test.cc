// Ranks with unequal numbers of samples or of batches, and means in f16.
#include <chrono>
#include <cmath>
#include <thread>

#include "averager_testing.h"
#include "base/number.h"

namespace gradwire::testing {
namespace {

using mpi::GradientAverager;
using ::testing::HasSubstr;

using SamplesOf = std::function<unsigned(unsigned rank)>;

Values weighted_mean(const GradientAverager& averager, unsigned step, const SamplesOf& samples) {
  std::vector<double> sums(averager.bytes() / sizeof(float));
  double total = 0;
  for (unsigned rank = 0; rank < world_size(); ++rank) {
    const Values own = draw_gradient(averager, step, rank);
    for (std::size_t i = 0; i < sums.size(); ++i) sums[i] += double{own[i]} * samples(rank);
    total += samples(rank);
  }
  Values mean;
  for (const double sum : sums) mean.push_back(static_cast<float>(total > 0 ? sum / total : 0));
  return mean;
}

/// Values are below 1, and are rounded a few times for each of up to 12 ranks.
constexpr float kWeightedRounding = 36 * 0x1p-24F;

bool is_within(const Values& a, const Values& b, float bound) {
  return std::ranges::equal(a, b, [bound](float x, float y) { return std::abs(x - y) <= bound; });
}

TEST(AveragerUneven, WeighsEachRankByItsSamples) {
  GradientAverager averager(MPI_COMM_WORLD, "hhuff", two_bucket_model());
  const std::array<SamplesOf, 3> batches{
      [](unsigned rank) { return 1 + 3 * rank; },
      [](unsigned rank) { return rank; },
      [](unsigned /*rank*/) { return 0U; },
  };
  for (const SamplesOf& samples : batches) {
    Values values = draw_gradient(averager, 0);
    if (samples(world_rank()) == 0) std::ranges::fill(values, NAN);
    averager.begin(values, samples(world_rank()));
    for (std::size_t p = 4; p-- > 0;) averager.ready(p);
    averager.finish();
    EXPECT_TRUE(is_within(values, weighted_mean(averager, 0, samples), kWeightedRounding));
    EXPECT_EQ(averager.is_used(0), samples(world_size() - 1) > 0);
  }
  Values values = draw_gradient(averager, 1);
  averager.average(values, 7);
  EXPECT_EQ(values, flat_step(averager, 1));
  if (world_size() == 1) return;
  const auto on_one_rank = [&] {
    world_rank() == 0 ? averager.average(values, 7) : averager.average(values);
  };
  EXPECT_THAT(common_error(ErrorKind::transport, on_one_rank), HasSubstr("number of samples"));
}

TEST(AveragerUneven, ARankThatFailsItsPassNeedsNoSamples) {
  for (const char* spec : {"hhuff", "topk"}) {
    GradientAverager averager(MPI_COMM_WORLD, spec, two_bucket_model());
    const auto error_with = [&](std::optional<std::uint64_t> samples, unsigned culprit) {
      Values values = draw_gradient(averager, 0);
      return common_error(ErrorKind::invalid_argument, [&] {
        if (world_rank() != culprit) {
          averager.average(values, samples);
          return;
        }
        averager.begin(values);
        // The ranks' opening vote ends meanwhile.
        std::this_thread::sleep_for(std::chrono::milliseconds(30));
        averager.finish("bad batch");
      });
    };
    for (const unsigned culprit : {0U, world_size() - 1}) {
      const std::string expected = error_with(std::nullopt, culprit);
      EXPECT_THAT(expected, HasSubstr("bad batch"));
      EXPECT_EQ(error_with(7, culprit), expected) << spec;
    }
  }
}

TEST(AveragerUneven, ErrorFeedbackDeliversTheWeightedMeansInTheEnd) {
  GradientAverager averager(MPI_COMM_WORLD, "topk(keep=0.25,values=f32)", small_model());
  Values missing(averager.bytes() / sizeof(float));
  for (unsigned step = 0; step < 12; ++step) {
    // Three steps with very different totals, and then zeros until the residuals have left.
    const auto samples = [step](unsigned rank) { return (1 + rank) * (step == 1 ? 50 : 1) + step; };
    Values values = step < 3 ? draw_gradient(averager, step) : Values(missing.size());
    const Values expected = step < 3 ? weighted_mean(averager, step, samples) : values;
    averager.average(values, samples(world_rank()));
    for (std::size_t i = 0; i < values.size(); ++i) missing[i] += expected[i] - values[i];
  }
  EXPECT_TRUE(is_within(missing, Values(missing.size()), 12 * kWeightedRounding));
}

TEST(AveragerUneven, MicroBatchesAddUpTheirWeightedMeans) {
  for (const char* spec : {"lossless", "topk(keep=1,values=f32)"}) {
    mpi::detail::Averager averager(MPI_COMM_WORLD, spec, small_model());
    const std::array<std::size_t, 3> all{0, 1, 2};
    averager.watch(all);
    Values sums(averager.bytes() / sizeof(float));
    Values expected = sums;
    for (unsigned pass = 0; pass < 3; ++pass) {
      std::vector<mpi::SeenGradient> left;
      left.reserve(all.size());
      for (const std::size_t p : all)
        left.push_back(
            {.parameter = p, .values = bytes_of(part_of(sums, averager, small_model(), p))});
      averager.note_seen_left(left);
      const auto samples = [pass](unsigned rank) {
        return pass == 1 && rank == 1 ? 0 : 1 + rank * pass;
      };
      std::ranges::transform(sums, draw_gradient(averager, pass), sums.begin(), std::plus());
      averager.average(sums, samples(world_rank()));
      std::ranges::transform(expected, weighted_mean(averager, pass, samples), expected.begin(),
                             std::plus());
    }
    // The passes round sums that are below 1, 2 and 3.
    EXPECT_TRUE(is_within(sums, expected, 6 * kWeightedRounding)) << spec;
  }
}

TEST(AveragerUneven, AveragesAValueOverTheSamples) {
  GradientAverager averager(MPI_COMM_WORLD, "lossless", small_model());
  const double last = world_size() - 1;
  EXPECT_EQ(averager.mean(world_rank()), last / 2);
  EXPECT_DOUBLE_EQ(
      averager.mean(world_rank() == 0 ? NAN : static_cast<float>(world_rank()), world_rank()),
      last == 0 ? 0 : (2 * last + 1) / 3);
  EXPECT_EQ(averager.mean(NAN, 0), 0);
}

TEST(AveragerUneven, RanksThatHaveJoinedDoNotCount) {
  for (const bool gives_samples : {false, true}) {
    const LabeledComm comm(std::to_string(world_rank() / 2));
    mpi::detail::Averager averager(comm.get(), "lossless", two_bucket_model());
    // Rank 0 has no batch at all, and each further rank has one more.
    for (unsigned step = 0; step < world_rank(); ++step) {
      const Bytes statistics{static_cast<std::uint8_t>(world_rank())};
      Values values = draw_gradient(averager, step);
      averager.set_options({{.name = "step", .value = 1.0 * step}});
      averager.note_buffers({statistics});
      averager.average(values, gives_samples ? std::optional(world_rank()) : std::nullopt);
      const auto samples = [&](unsigned rank) {
        const unsigned own = gives_samples ? rank : 1;
        return rank > step ? own : 0;
      };
      EXPECT_TRUE(is_within(values, weighted_mean(averager, step, samples), kWeightedRounding));
      EXPECT_EQ(averager.buffer(0)[0], step + 1);
      EXPECT_EQ(averager.mean(world_rank()), (step + world_size()) / 2.0);
      averager.agree("check", [] { return "equal"; });
      averager.begin(values);
      EXPECT_THROW(averager.finish("bad batch"), Error);
    }
    Values buffer(averager.bytes() / sizeof(float), NAN);
    const auto last = static_cast<int>(world_size()) - 1;
    EXPECT_EQ(averager.join(buffer), last > 0 ? std::optional(last) : std::nullopt);
    EXPECT_EQ(averager.join(buffer), std::nullopt);
    averager.set_options({});
    EXPECT_EQ(flat_step(averager, 9), mean_of_ranks(draw_gradient(averager, 9)));
  }
}

TEST(AveragerUneven, AJoinedRankKeepsTheStateOfOneWithoutSamples) {
  for (const char* spec : {"dgc(warmup=0)", "powersgd(start=0)", "qsgd"}) {
    std::array<Bytes, 2> states;
    for (const bool joins : {false, true}) {
      GradientAverager averager(MPI_COMM_WORLD, spec, small_model());
      const bool is_short = world_rank() == 0 && world_size() > 1;
      Values values;
      for (unsigned step = 0; step < (is_short && joins ? 2U : 9U); ++step) {
        averager.set_optimizer(mpi::SgdSettings{.momentum = step < 2 ? 0.9 : 0.5});
        values = draw_gradient(averager, step);
        averager.average(values, is_short && step >= 2 ? 0 : 4);
        read_settings(averager);
        for (float& value : values) value *= 0.5F;
        step % 4 == 0 ? averager.discard() : averager.note_applied(values);
      }
      EXPECT_EQ(averager.join(values).has_value(), joins && world_size() > 1);
      states.at(joins ? 1 : 0) = averager.save();
    }
    EXPECT_TRUE(states[0] == states[1]) << spec;
  }
}

TEST(AveragerUneven, ResyncLeavesOutTheWeightsOfAJoinedRank) {
  if (world_size() == 1) GTEST_SKIP();
  GradientAverager averager(MPI_COMM_WORLD, "sgc(resync=3)", small_model());
  Values weights;
  for (unsigned step = 0; step < (world_rank() == 0 ? 2U : 3U); ++step) {
    flat_step(averager, step);
    weights = draw_gradient(averager, 50);
    averager.resync(weights);
  }
  const auto samples = [](unsigned rank) { return rank > 0 ? 1U : 0U; };
  EXPECT_TRUE(world_rank() == 0 ||
              is_within(weights, weighted_mean(averager, 50, samples), kWeightedRounding));
  EXPECT_EQ(averager.join(weights), 1);
}

TEST(AveragerUneven, ACallThatNoJoinedRankCanFollowFailsAllRanks) {
  if (world_size() == 1) GTEST_SKIP();
  GradientAverager averager(MPI_COMM_WORLD, "lossless", small_model());
  Values values = draw_gradient(averager, 0);
  const auto calls = [&] {
    world_rank() == 1 ? void(averager.join(values)) : averager.broadcast("weights", values);
  };
  EXPECT_THAT(common_error(ErrorKind::transport, calls), HasSubstr("rank 1: it has called join"));
  EXPECT_EQ(flat_step(averager, 1), mean_of_ranks(draw_gradient(averager, 1)));
}

TEST(AveragerHalves, AMeanThatFitsIsFiniteAndOtherMeansKeepTheirBits) {
  const auto store_half = [](Bytes& bytes, std::size_t i, float value) {
    F16::store(&bytes[2 * i], value);
  };
  const std::size_t count = 3000;
  Bytes halves(2 * count);
  Values floats(count);
  for (std::size_t i = 0; i < count; ++i) {
    // These are subnormal, so dividing first would round them.
    floats[i] = i % 3 == 0 ? 60000 : static_cast<float>((i + world_rank()) % 7) * 0x1p-24F;
    if (i == 1) floats[i] = INFINITY;
    store_half(halves, i, floats[i]);
  }
  Bytes expected = halves;
  mpi::allreduce(MPI_IN_PLACE, expected.data(), count, DType::f16, MPI_SUM, MPI_COMM_WORLD,
                 {.mean = true});
  for (std::size_t i = 0; i < count; i += 3) EXPECT_EQ(F16::load(&expected[2 * i]), 60000);

  GradientAverager averager(MPI_COMM_WORLD, "hhuff",
                            {{.name = "w", .shape = {count}, .dtype = DType::f16}});
  Bytes weighted = halves;
  Bytes lossy = halves;
  store_half(lossy, 1, 0);
  GradientAverager(MPI_COMM_WORLD, "topk", {{.name = "w", .shape = {count}, .dtype = DType::f16}})
      .average(lossy, 1 + 9 * world_rank());
  EXPECT_EQ(F16::load(lossy.data()), 60000);
  averager.average(halves);
  EXPECT_TRUE(halves == expected);
  averager.average(weighted, 1 + 9 * world_rank());
  EXPECT_EQ(F16::load(weighted.data()), 60000);
  GradientAverager(MPI_COMM_WORLD, "fp16", {{.name = "w", .shape = {count}}}).average(floats);
  for (std::size_t i = 0; i < count; ++i) store_half(halves, i, floats[i]);
  EXPECT_TRUE(halves == expected);
}

}  // namespace
}  // namespace gradwire::testing
