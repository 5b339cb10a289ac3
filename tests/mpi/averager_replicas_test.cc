// Broadcasts, buffers, and the comparison of the ranks' options and weights.
#include <cmath>

#include "averager_testing.h"

namespace gradwire::testing {
namespace {

using mpi::GradientAverager;
using ::testing::HasSubstr;

Bytes bytes_from(unsigned seed, std::size_t size) {
  std::minstd_rand random(1 + seed);
  Bytes bytes(size);
  for (std::uint8_t& byte : bytes) byte = static_cast<std::uint8_t>(random() >> 8U);
  return bytes;
}

TEST(AveragerReplicas, BroadcastsPartsAndBytesOfAnySizeFromAnyRank) {
  mpi::detail::Averager averager(MPI_COMM_WORLD, "lossless", small_model());
  const unsigned last = world_size() - 1;
  const std::size_t large = (std::size_t{16} << 20U) + 5;  // It takes two calls.
  std::array own{bytes_from(world_rank(), 7), Bytes(), bytes_from(world_rank(), large)};
  const std::vector<mpi::FlatBuffer> parts{own[0], own[1], own[2]};
  averager.broadcast("weights", parts);
  EXPECT_TRUE(own[0] == bytes_from(0, 7) && own[2] == bytes_from(0, large));
  EXPECT_EQ(
      averager.broadcast_bytes("state", bytes_from(world_rank(), std::size_t{9} * world_rank()),
                               static_cast<int>(last)),
      bytes_from(last, std::size_t{9} * last));
}

TEST(AveragerReplicas, RefusesABroadcastOfOtherSizesOrOnOneRank) {
  if (world_size() == 1) GTEST_SKIP();
  mpi::detail::Averager averager(MPI_COMM_WORLD, "lossless", small_model());
  Bytes table(world_rank() == 1 ? 9 : 8, static_cast<std::uint8_t>(world_rank()));
  EXPECT_THAT(common_error(ErrorKind::transport, [&] { averager.broadcast("table", table); }),
              HasSubstr("`table: part 0 has 9 bytes` on rank 1"));
  EXPECT_EQ(table[0], world_rank());
  const auto on_one_rank = [&] {
    world_rank() == 0 ? averager.broadcast("table", table) : void(flat_step(averager, 0));
  };
  EXPECT_THAT(common_error(ErrorKind::transport, on_one_rank),
              HasSubstr("`broadcast` on rank 0, `training step` on rank 1"));
  EXPECT_THAT(
      common_error(ErrorKind::invalid_argument, [&] { averager.broadcast("t", table, -1); }),
      HasSubstr("root"));
  const auto parse = [] { return world_rank() == 1 ? throw std::runtime_error("no file") : ""; };
  EXPECT_EQ(common_error(ErrorKind::invalid_argument, [&] { averager.agree("parse", parse); }),
            "parse: rank 1: no file");
  EXPECT_EQ(flat_step(averager, 1), mean_of_ranks(draw_gradient(averager, 1)));
}

TEST(AveragerReplicas, AllRanksSoonNameWhatOneRankHasDisturbed) {
  if (world_size() == 1) GTEST_SKIP();
  const ParameterInfos model = small_model();
  for (unsigned seed = 0; seed < 12; ++seed) {
    std::mt19937 random(seed);
    const std::size_t when = random() % 20;
    const std::size_t parameter = random() % model.size();
    const bool is_culprit = random() % world_size() == world_rank();
    const bool hits_option = seed % 2 == 0;
    GradientAverager averager(MPI_COMM_WORLD, seed % 3 == 0 ? "topk" : "hhuff", model);
    Values weights = draw_gradient(averager, 99);
    averager.broadcast("weights", weights);
    double rate = 0.1;
    unsigned step = 0;
    const std::string error = common_error(ErrorKind::transport, [&] {
      for (; step < 40; ++step) {
        if (is_culprit && step == when && hits_option) rate *= 0.99;
        if (is_culprit && step == when && !hits_option)
          for (float& weight : part_of(weights, averager, model, parameter)) weight += 0.01F;
        averager.set_options({{.name = "decay", .value = 0}, {.name = "lr", .value = rate}});
        averager.note_weights(weights);
        flat_step(averager, step);
      }
    });
    EXPECT_THAT(error, HasSubstr(hits_option ? "'lr'" : model[parameter].name));
    EXPECT_EQ(step, hits_option ? when : (when + 7) / 8 * 8) << "seed " << seed;
  }
}

TEST(AveragerReplicas, AllRanksLearnWhichWeightsHaveDifferedAfterAStep) {
  if (world_size() == 1) GTEST_SKIP();
  mpi::detail::Averager averager(MPI_COMM_WORLD, "lossless", small_model());
  bool differs = false;
  const mpi::WeightReader read = [&](std::size_t parameter, std::size_t /*first*/,
                                     std::size_t /*stride*/, std::span<double> values) {
    std::ranges::fill(values, differs && parameter == 2 ? 2 : 1);
    return DType::f32;
  };
  using Numbers = std::vector<std::size_t>;
  flat_step(averager, 0);
  // With two exchanges each, the steps never end at a multiple of the interval between samples.
  for (unsigned step = 0; step < 12; ++step) {
    flat_step(averager, step);
    flat_step(averager, step);
    differs |= step == 1 && world_rank() + 1 == world_size();
    EXPECT_EQ(averager.compare_weights(read, Numbers{0}), Numbers());
    EXPECT_EQ(averager.compare_weights(read, Numbers{1, 2}), step == 4 ? Numbers{2} : Numbers());
    differs &= step != 4;
  }
  EXPECT_THAT(warnings_of(averager), HasSubstr("differ between the ranks"));
}

TEST(AveragerReplicas, RoundingAndTheDriftOfSgcAreNoDifference) {
  for (const bool drifts : {false, true}) {
    GradientAverager averager(MPI_COMM_WORLD, drifts ? "sgc" : "lossless", small_model());
    Values weights = draw_gradient(averager, 99, 0);
    for (unsigned step = 0; step < 20; ++step) {
      averager.set_options({{.name = "lr", .value = world_rank() == 0 ? 0.1 : double{0.1F}}});
      averager.note_weights(weights);
      flat_step(averager, step);
      if (world_rank() == 0) continue;
      for (float& weight : weights) weight = drifts ? weight + 0.1F : std::nextafter(weight, 2.0F);
    }
    EXPECT_EQ(averager.stats().steps, 20);
  }
}

TEST(AveragerReplicas, LargeCountersMustBeEqual) {
  if (world_size() == 1) GTEST_SKIP();
  GradientAverager averager(MPI_COMM_WORLD, "lossless", small_model());
  averager.set_options({{.name = "updates", .value = 1e9 + world_rank()}});
  EXPECT_THAT(common_error(ErrorKind::transport, [&] { flat_step(averager, 0); }),
              HasSubstr("'updates'"));
}

TEST(AveragerReplicas, BuffersFollowRank0AndTravelOnlyWhenTheyChange) {
  GradientAverager averager(MPI_COMM_WORLD, "lossless", small_model());
  const std::size_t large = 1050000;
  const Bytes constant = bytes_from(world_rank(), large);
  std::vector<std::int64_t> sends;
  for (unsigned step = 0; step < 4; ++step) {
    const Bytes growing = bytes_from(world_rank() + step, 10 * step + world_rank());
    averager.note_buffers({constant, growing});
    const std::int64_t before = interposed().sends;
    if (step == 2) {  // A failed step must leave all ranks with the same idea of what was sent.
      Values values = draw_gradient(averager, step);
      averager.begin(values);
      EXPECT_THROW(averager.finish(world_rank() == world_size() - 1 ? std::optional("bad batch")
                                                                    : std::nullopt),
                   Error);
      continue;
    }
    overlapped_step(averager, 3, step);
    sends.push_back(interposed().sends - before);
    EXPECT_TRUE(std::ranges::equal(averager.buffer(0), bytes_from(0, large)));
    EXPECT_TRUE(std::ranges::equal(averager.buffer(1), bytes_from(step, std::size_t{10} * step)));
  }
  // The constant buffer takes 17 messages of 63 KiB.
  EXPECT_TRUE(world_rank() != 0 || world_size() == 1 || sends[0] - sends[1] >= 16);
  EXPECT_THROW(averager.buffer(2), Error);
}

}  // namespace
}  // namespace gradwire::testing
