// GradientAverager under lossy methods, in loops that clip, skip, fail and scale their loss.
#include <cmath>

#include "averager_testing.h"

namespace gradwire::testing {
namespace {

using mpi::GradientAverager;
using ::testing::HasSubstr;

constexpr std::array kSpecsWithState{"topk", "dgc(warmup=0)", "powersgd", "acpsgd"};

/// A model of this size has no copy of its state until the loop has discarded a pass.
ParameterInfos large_model() {
  ParameterInfos model = small_model();
  model.push_back({.name = "head", .shape = {2048, 2048}});
  return model;
}

GradientAverager with_momentum(const char* spec, const ParameterInfos& model = small_model(),
                               MPI_Comm comm = MPI_COMM_WORLD) {
  GradientAverager averager(comm, spec, model);
  averager.set_optimizer(mpi::SgdSettings{.momentum = 0.9});
  return averager;
}

Values times(Values values, float factor) {
  for (float& value : values) value *= factor;
  return values;
}

Values averaged(GradientAverager& averager, Values values) {
  averager.average(values);
  return values;
}

double norm(const Values& values) {
  return std::sqrt(std::inner_product(values.begin(), values.end(), values.begin(), 0.0,
                                      std::plus(), [](double a, double b) { return a * b; }));
}

/// Returns the norm of the sum of so many steps' means for gradients of zero.
double flushed_norm(GradientAverager& averager, int steps) {
  Values sum(averager.bytes() / sizeof(float));
  for (int step = 0; step < steps; ++step) {
    const Values mean = averaged(averager, Values(sum.size()));
    read_settings(averager);
    std::ranges::transform(sum, mean, sum.begin(), std::plus());
  }
  return norm(sum);
}

TEST(AveragerLoop, ADiscardedOrFailedBatchLeavesTheStepsOfAnyOtherSuchBatch) {
  const LabeledComm comm(std::to_string(world_rank() / 2));
  for (const char* const spec : kSpecsWithState) {
    std::vector<Values> last;
    for (const float size : {1.0F, 1e30F}) {
      GradientAverager averager = with_momentum(spec, two_bucket_model(), comm.get());
      for (unsigned step = 0; step < 3; ++step) flat_step(averager, step);
      averaged(averager, times(draw_gradient(averager, 7), size > 1 ? 1e6F : 1));
      averager.discard();
      Values bad = times(draw_gradient(averager, 8), size);
      if (world_rank() == 0) bad.front() = NAN;  // Its bucket is the last one.
      EXPECT_THROW(averager.average(bad), Error);
      last.push_back(flat_step(averager, 3));
    }
    EXPECT_TRUE(last[0] == last[1]) << spec;
  }
}

TEST(AveragerLoop, ALargeModelLosesItsResidualsToTheFirstDiscardOnly) {
  if (world_size() > 2) GTEST_SKIP();
  for (const bool fails : {false, true}) {
    GradientAverager averager = with_momentum("acpsgd", large_model());
    const auto skip = [&] {
      Values values = draw_gradient(averager, 9);
      if (fails && world_rank() == 0) values.front() = INFINITY;
      try {
        averager.average(values);
        averager.discard();
      } catch (const Error&) {
        EXPECT_TRUE(fails);
      }
    };
    flat_step(averager, 0);
    skip();
    // The failed pass has not reached the first bucket's residuals, which stay.
    Values mean = averaged(averager, Values(averager.bytes() / sizeof(float)));
    read_settings(averager);
    EXPECT_EQ(std::ranges::count(part_of(mean, averager, large_model(), 3), 0.0F), 2048 * 2048);
    flat_step(averager, 1);
    skip();
    EXPECT_GT(flushed_norm(averager, 1), 1);
  }
}

TEST(AveragerLoop, AClippedSpikeStaysClipped) {
  for (const char* const spec : kSpecsWithState) {
    std::vector<double> owed;
    for (const float size : {1.0F, 1e4F}) {
      GradientAverager averager = with_momentum(spec);
      double limit = 0;
      for (unsigned step = 0; step < 10; ++step) {
        const bool is_spike = step == 9 && world_rank() == 0;
        Values mean = averaged(averager, times(draw_gradient(averager, step), is_spike ? size : 1));
        if (step < 9) limit = std::max(limit, 2 * norm(mean));
        mean = times(mean, static_cast<float>(std::min(1.0, limit / norm(mean))));
        averager.note_applied(mean);
        read_settings(averager);
      }
      owed.push_back(flushed_norm(averager, 20));
    }
    // Left alone, the spike would be hundreds of times as much.
    EXPECT_LT(owed[1], 3 * owed[0]) << spec;
  }
}

TEST(AveragerLoop, AnAnnouncedLossScaleChangesNoMeanAndTurnsAnOverflowIntoNaN) {
  for (const char* const spec : kSpecsWithState) {
    GradientAverager plain = with_momentum(spec, two_bucket_model());
    GradientAverager scaled = with_momentum(spec, two_bucket_model());
    for (unsigned step = 0; step < 4; ++step) {
      const float scale = step < 2 ? 65536 : 8;
      scaled.set_loss_scale(scale);
      Values bad = draw_gradient(scaled, 9);
      if (world_rank() + 1 == world_size()) bad.back() = INFINITY;
      EXPECT_TRUE(
          std::ranges::all_of(averaged(scaled, bad), [](float v) { return std::isnan(v); }));
      const Values mean = averaged(scaled, times(draw_gradient(scaled, step), scale));
      read_settings(scaled);
      EXPECT_TRUE(times(mean, 1 / scale) == flat_step(plain, step)) << spec << ", step " << step;
    }
  }
  EXPECT_THROW(with_momentum("topk").set_loss_scale(0), Error);
}

TEST(AveragerLoop, ScaledHalvesDoNotUnderflow) {
  GradientAverager averager(MPI_COMM_WORLD, "topk(keep=1)",
                            {{.name = "w", .shape = {8, 8}, .dtype = DType::f16}});
  averager.set_loss_scale(0x1p30);
  constexpr std::uint16_t kOne = 0x3c00;
  std::vector<std::uint16_t> values(64, kOne);
  averager.average(values);
  EXPECT_EQ(std::ranges::count(values, kOne), 64);
}

/// Returns the first error, and what is owed at the end in units of the gradient.
std::pair<std::string, double> run_with_own_scale(float later_scale) {
  GradientAverager averager(MPI_COMM_WORLD, "topk(min_count=0,delay=ignore)", small_model());
  for (unsigned step = 0; step < 70; ++step) {
    const float scale = step < 60 ? 1024 : later_scale;
    const float size = 1 + static_cast<float>(step % 3) / 10;
    try {
      Values mean =
          times(averaged(averager, times(draw_gradient(averager, step), size * scale)), 1 / scale);
      averager.note_applied(mean);
    } catch (const Error& error) {
      return {error.what(), 0};
    }
  }
  return {"", flushed_norm(averager, 10) / later_scale};
}

TEST(AveragerLoop, AScaleThatChangesUnannouncedIsFollowedOrRefused) {
  const double expected = run_with_own_scale(1024).second;
  for (const float scale : {512.0F, 2048.0F}) {
    const auto [error, owed] = run_with_own_scale(scale);
    EXPECT_EQ(error, "");
    // Unfollowed, the residual would be off by a factor of 2. Followed, only the gradients of the
    // four steps that show the change are, so it must be nearer to the right size than to that.
    EXPECT_LT(std::abs(std::log2(owed / expected)), 0.5) << scale;
  }
  EXPECT_THAT(run_with_own_scale(16).first,
              HasSubstr("loss scale has changed by a factor of 0.0156"));
}

TEST(AveragerLoop, ALoopThatIgnoresChangedSettingsIsStoppedUntilItReadsOrDiscards) {
  GradientAverager averager = with_momentum("dgc");
  const auto step = [&] { averaged(averager, draw_gradient(averager, 0)); };
  step();
  if (world_rank() > 0) averager.sgd(0);
  for (int attempt = 0; attempt < 2; ++attempt)
    EXPECT_THAT(common_error(ErrorKind::invalid_argument, step), HasSubstr("sgd(i)"));
  averager.discard();
  step();
  averager.discard();
  step();
  GradientAverager unchanged = with_momentum("qsgd");
  for (int attempt = 0; attempt < 2; ++attempt) averaged(unchanged, draw_gradient(unchanged, 0));
}

TEST(AveragerLoop, TheGuidesUpdateUnderDgcIsThatOfDenseSgd) {
  GradientAverager averager = with_momentum("dgc(keep=1,values=f32,mask=false)");
  double velocity = 0;
  for (int step = 0; step < 30; ++step) {
    const Values mean = averaged(averager, Values(averager.bytes() / sizeof(float), 1));
    const mpi::SgdSettings sgd = averager.sgd(0);
    velocity = 0.9 * velocity + 1;
    EXPECT_TRUE(sgd.mean_is_velocity);
    EXPECT_LE(mean[0], 1);
    EXPECT_NEAR((1 - sgd.dampening) * mean[0], velocity, 1e-4);
    // The weight decay has the weight of dense training's steady state.
    EXPECT_NEAR((1 - sgd.dampening) / (1 - sgd.momentum), 10, 1e-4);
  }
}

TEST(AveragerLoop, StatesOfTwoRunsAreRefused) {
  if (world_size() == 1) GTEST_SKIP();
  const LabeledComm comm(std::to_string(world_rank() / 2));
  for (const char* const spec : kSpecsWithState) {
    GradientAverager first = with_momentum(spec, small_model(), comm.get());
    GradientAverager second = with_momentum(spec, small_model(), comm.get());
    flat_step(first, 0);
    flat_step(second, 1);
    const Bytes own = first.save();
    const Bytes mixed = world_rank() + 1 == world_size() ? second.save() : own;
    EXPECT_THAT(common_error(ErrorKind::invalid_argument, [&] { first.load(mixed); }),
                HasSubstr("different runs"));
    EXPECT_TRUE(first.save() == own);
  }
}

TEST(AveragerLoop, OneJoinServesAveragersThatTakeTurns) {
  const LabeledComm comm(std::to_string(world_rank() / 2));
  GradientAverager critic(comm.get(), "lossless", two_bucket_model());
  GradientAverager generator = with_momentum("topk(keep=1,values=f32)", small_model(), comm.get());
  GradientAverager idle(comm.get(), "lossless", small_model());
  const auto filled = [](const GradientAverager& averager, float value) {
    return Values(averager.bytes() / sizeof(float), value);
  };
  std::array buffers{filled(critic, 0), filled(generator, 0), filled(idle, 0)};
  const std::vector<mpi::Joiner> all{
      {.averager = &critic, .gradients = buffers[0]},
      {.averager = &idle, .gradients = buffers[2]},
      {.averager = &generator, .gradients = buffers[1]},
  };
  // The weights of the ranks are rounded to f32, which leaves a few times 2^-24 of each mean.
  for (int epoch = 0; epoch < 2; ++epoch) {
    for (unsigned step = 0; step < world_rank() + 1; ++step) {
      for (const float value : {1.0F, 2.0F})
        EXPECT_NEAR(averaged(critic, filled(critic, value)).back(), value, 1e-5);
      Values values = filled(generator, 4);
      generator.average(values, /*samples=*/1);
      read_settings(generator);
      EXPECT_NEAR(values.back(), 4, 1e-5);
      EXPECT_EQ(generator.mean(3), 3);
    }
    const auto last = world_size() > 1 ? std::optional<int>(world_size() - 1) : std::nullopt;
    EXPECT_THAT(mpi::join_all(all), ::testing::ElementsAre(last, std::nullopt, last));
  }
  EXPECT_EQ(idle.mean(5), 5);
  EXPECT_THROW((void)mpi::join_all({all[0], all[0]}), Error);
}

TEST(AveragerLoop, SaysThatDoublesAreNotCompressed) {
  GradientAverager averager(MPI_COMM_WORLD, "topk",
                            {{.name = "w", .shape = {9, 9}, .dtype = DType::f64}});
  std::vector<double> values(81, 1);
  averager.average(values);
  EXPECT_EQ(values, std::vector<double>(81, 1));
  EXPECT_THAT(warnings_of(averager), HasSubstr("f64"));
}

}  // namespace
}  // namespace gradwire::testing
