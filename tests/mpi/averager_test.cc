// GradientAverager's steps: their results, overlap, unused parameters and failures.
#include <cmath>
#include <thread>

#include "averager_testing.h"
#include "base/numeric/half.h"
#include "support/lossy_testing.h"

namespace gradwire::testing {
namespace {

using mpi::GradientAverager;
using ::testing::HasSubstr;

TEST(Averager, GivesTheExactMeanUnderEveryLosslessSpecOnAnyNodes) {
  const ParameterInfos model = two_bucket_model();
  const std::array specs{"none", "lossless", "hhuff", "auto"};
  for (std::size_t k = 0; k < specs.size(); ++k) {
    const LabeledComm comm(std::to_string(node_labels()[k]));
    GradientAverager averager(comm.get(), specs[k], model);
    const Values mean = mean_of_ranks(draw_gradient(averager, 0));
    EXPECT_TRUE(overlapped_step(averager, model.size(), 0) == mean) << specs[k];
    EXPECT_TRUE(flat_step(averager, 0) == mean) << specs[k];
  }
}

TEST(Averager, PlacesEachDtypeAlignedAndAveragesIt) {
  GradientAverager averager(
      MPI_COMM_WORLD, "topk",
      {
          {.name = "half", .shape = {3}, .dtype = DType::bf16},
          {.name = "count", .shape = {9}, .dtype = DType::i64, .is_trained = false},
          {.name = "single", .shape = {1}},
          {.name = "empty", .shape = {0, 4}},
          {.name = "double", .shape = {1}, .dtype = DType::f64},
      });
  EXPECT_EQ(averager.bytes(), 18);
  Bytes buffer(averager.bytes());
  const auto own = static_cast<float>(2 * world_rank());
  store(&buffer[averager.offset(0)], to_bf16(own));
  store(&buffer[averager.offset(2)], own);
  store<double>(&buffer[averager.offset(4)], own);
  averager.average(buffer);
  const auto mean = static_cast<float>(world_size() - 1);
  EXPECT_EQ(from_bf16(load<std::uint16_t>(&buffer[12])), mean);
  EXPECT_FLOAT_EQ(load<float>(&buffer[8]), mean);
  EXPECT_DOUBLE_EQ(load<double>(buffer.data()), mean);
  EXPECT_THROW(averager.offset(1), Error);
}

TEST(Averager, RoundsToTheCastOfItsSpec) {
  for (const char* const spec : {"bf16", "bf16+hhuff"}) {
    GradientAverager averager(MPI_COMM_WORLD, spec, small_model());
    std::vector<std::uint16_t> rounded;
    for (const float value : draw_gradient(averager, 0)) rounded.push_back(to_bf16(value));
    mpi::allreduce(MPI_IN_PLACE, rounded.data(), std::ssize(rounded), DType::bf16, MPI_SUM,
                   MPI_COMM_WORLD, {.mean = true});
    Values expected(rounded.size());
    std::ranges::transform(rounded, expected.begin(), [](auto bits) { return from_bf16(bits); });
    EXPECT_TRUE(flat_step(averager, 0) == expected) << spec;
  }
}

/// The caller makes no call after `ready`, so only the averager's thread can send these messages.
TEST(Averager, ExchangesReadyBucketsBeforeThePassEnds) {
  if (world_size() == 1) GTEST_SKIP();
  const ParameterInfos model = two_bucket_model();
  GradientAverager averager(MPI_COMM_WORLD, "lossless", model);
  const auto step_with = [&](const std::vector<std::size_t>& early, bool must_send) {
    Values values = draw_gradient(averager, 0);
    const std::int64_t sends = interposed().sends;
    averager.begin(values);
    for (const std::size_t parameter : early) averager.ready(parameter);
    const auto limit = std::chrono::steady_clock::now() + std::chrono::seconds(60);
    while (must_send && interposed().sends == sends && std::chrono::steady_clock::now() < limit)
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    EXPECT_EQ(interposed().sends > sends, must_send);
    averager.finish();
  };
  // At first the later layers are expected first. Here they are unused, which changes the order.
  step_with({0}, /*must_send=*/false);
  step_with({0}, /*must_send=*/true);
  const int calls = interposed().calls_from_other_threads;
  EXPECT_GT(calls, 0);
  MPI_Barrier(MPI_COMM_WORLD);
  EXPECT_EQ(interposed().calls_from_other_threads, calls) << "the thread must rest between steps";
}

TEST(Averager, CountsAnUnusedParameterAsZeroAndTellsIfNoRankUsedIt) {
  const ParameterInfos model = small_model();
  GradientAverager averager(MPI_COMM_WORLD, "lossless", model);
  Values values = draw_gradient(averager, 0);
  Values own = values;
  if (world_rank() != 0) std::ranges::fill(part_of(own, averager, model, 1), 0);
  std::ranges::fill(part_of(own, averager, model, 2), 0);
  averager.begin(values);
  averager.ready(0);
  if (world_rank() == 0) averager.ready(1);
  averager.finish();
  EXPECT_TRUE(values == mean_of_ranks(own));
  EXPECT_TRUE(averager.is_used(0) && averager.is_used(1) && !averager.is_used(2));
  flat_step(averager, 1);
  EXPECT_TRUE(averager.is_used(2));
}

TEST(Averager, NamesTheDifferenceBetweenRanks) {
  if (world_size() == 1) GTEST_SKIP();
  const bool is_last = world_rank() + 1 == world_size();
  const auto error_of = [](const char* spec, const ParameterInfos& model) {
    return common_error(ErrorKind::transport,
                        [&] { GradientAverager(MPI_COMM_WORLD, spec, model); });
  };
  EXPECT_THAT(error_of(is_last ? "dgc" : "hhuff", small_model()),
              HasSubstr("`spec hhuff` on rank 0, `spec dgc` on rank"));
  ParameterInfos wider = small_model();
  if (is_last) wider[1].shape = {71};
  EXPECT_THAT(error_of("dgc", wider), HasSubstr("`first.bias of shape (71) in f32` on rank"));
  ParameterInfos shorter = small_model();
  if (is_last) shorter.pop_back();
  EXPECT_THAT(error_of("dgc", shorter), HasSubstr("`second.weight of shape (90, 70) in f32`"));
}

TEST(Averager, LetsRanksDifferOnlyInTheirThreads) {
  if (world_size() == 1) GTEST_SKIP();
  const bool is_last = world_rank() + 1 == world_size();
  for (const auto& [usual, own] : {
           std::pair("hhuff", "hhuff(threads=3)"),
           std::pair("lossless(threads=2,level=1)", "lossless(level=1,threads=3)"),
           std::pair("bf16+lossless", "bf16+lossless(threads=2)"),
       }) {
    GradientAverager equal(MPI_COMM_WORLD, usual, two_bucket_model());
    GradientAverager unequal(MPI_COMM_WORLD, is_last ? own : usual, two_bucket_model());
    const Values expected = flat_step(equal, 0);
    EXPECT_TRUE(flat_step(unequal, 0) == expected) << own;
  }
  const char* const spec = is_last ? "bf16+hhuff(threads=2,zeros=runs)" : "bf16+hhuff";
  EXPECT_THAT(common_error(ErrorKind::transport,
                           [&] { GradientAverager(MPI_COMM_WORLD, spec, small_model()); }),
              HasSubstr("`spec bf16+hhuff` on rank 0, `spec bf16+hhuff(zeros=runs)` on rank"));
}

TEST(Averager, RefusesBadArgumentsOnAllRanks) {
  const auto error_of = [](const char* spec, const ParameterInfos& model) {
    const bool is_culprit = world_rank() + 1 == world_size();
    return common_error(ErrorKind::invalid_argument, [&] {
      GradientAverager(MPI_COMM_WORLD, is_culprit ? spec : "none",
                       is_culprit ? model : small_model());
    });
  };
  EXPECT_THAT(error_of("hhuf", small_model()), HasSubstr("hhuff"));
  EXPECT_THAT(error_of("blockwise", small_model()), HasSubstr("only in Python"));
  EXPECT_THAT(error_of("choco", small_model()), HasSubstr("choco"));
  EXPECT_THAT(error_of("none", {}), HasSubstr("none has an element"));
  EXPECT_THAT(error_of("none", {small_model()[0], small_model()[0]}), HasSubstr("given twice"));
  EXPECT_THAT(error_of("none", {{.name = "n", .shape = {2}, .dtype = DType::i32}}),
              HasSubstr("'n' has the dtype i32"));
}

TEST(Averager, FailsAStepOnAllRanksWheneverOneFailsAndThenGoesOn) {
  const ParameterInfos model = two_bucket_model();
  const unsigned culprit = world_size() / 2;
  for (const char* const spec : {"lossless", "topk"}) {
    GradientAverager averager(MPI_COMM_WORLD, spec, model);
    for (const std::size_t reached : {0, 3, 4}) {
      Values values = draw_gradient(averager, 0);
      averager.begin(values);
      for (std::size_t k = 0; k < (world_rank() == culprit ? reached : model.size()); ++k)
        averager.ready(model.size() - 1 - k);
      const auto failure = world_rank() == culprit ? std::optional("out of memory") : std::nullopt;
      EXPECT_EQ(common_error(ErrorKind::invalid_argument, [&] { averager.finish(failure); }),
                formatted("training step: rank {}: out of memory", culprit));
    }
    Values mean = mean_of_ranks(draw_gradient(averager, 1));
    Values values = overlapped_step(averager, model.size(), 1);
    // Both specs send the bias losslessly.
    EXPECT_TRUE(
        std::ranges::equal(part_of(values, averager, model, 2), part_of(mean, averager, model, 2)));
    EXPECT_EQ(averager.stats().failed_steps, 3);
    EXPECT_EQ(averager.stats().steps, 1);
  }
}

TEST(Averager, ReportsOneRanksMistakeInAStepOnAllRanks) {
  GradientAverager averager(MPI_COMM_WORLD, "lossless", small_model());
  Values values = draw_gradient(averager, 0);
  const bool is_culprit = world_rank() == 0;
  const auto finish = [&] {
    return common_error(ErrorKind::invalid_argument, [&] { averager.finish(); });
  };
  averager.begin(std::span(values).subspan(is_culprit ? 1 : 0));
  EXPECT_THAT(finish(), HasSubstr("rank 0: gradients: 47876 bytes given"));
  averager.begin(values);
  averager.ready(1);
  averager.ready(is_culprit ? 1 : 0);
  EXPECT_THROW(averager.save(), Error);
  EXPECT_THAT(finish(), HasSubstr("rank 0: 'first.bias' was ready twice"));
  averager.begin(values);
  averager.ready(is_culprit ? 3 : 0);
  EXPECT_THAT(finish(), HasSubstr("rank 0: parameter: 3 given"));
  EXPECT_THROW(averager.ready(0), Error);
  EXPECT_THROW(averager.finish(), Error);
}

TEST(Averager, LeavesNoRankWaitingIfItIsDestroyedInAStep) {
  Values values;
  GradientAverager averager(MPI_COMM_WORLD, "dgc", small_model());
  values = draw_gradient(averager, 0);
  averager.begin(values);
  if (world_rank() == 0) return;
  expect_error(ErrorKind::transport, "rank 0: its averager was destroyed",
               [&] { averager.finish(); });
}

TEST(Averager, NamesTheRankOrNodeOfANaN) {
  const ParameterInfos model = small_model();
  const unsigned culprit = world_size() - 1;
  const auto error_of = [&](unsigned label, std::size_t parameter) {
    const LabeledComm comm(std::to_string(label));
    GradientAverager averager(comm.get(), "topk", model);
    Values values = draw_gradient(averager, 0);
    if (world_rank() == culprit) part_of(values, averager, model, parameter)[5] = NAN;
    const std::string error =
        common_error(ErrorKind::invalid_argument, [&] { averager.average(values); });
    EXPECT_TRUE(
        std::ranges::all_of(flat_step(averager, 1), [](float v) { return std::isfinite(v); }));
    return error;
  };
  EXPECT_THAT(error_of(world_rank(), 0), HasSubstr(formatted("rank {}: first.weight", culprit)));
  EXPECT_THAT(error_of(world_rank() / 2, 1), HasSubstr(formatted("rank {}: first.bias", culprit)));
  if (world_size() < 3) return;
  for (const std::size_t parameter : {0, 2}) {
    EXPECT_THAT(error_of(world_rank() / 2, parameter),
                HasSubstr(formatted("step: node {}: {}", culprit / 2, model[parameter].name)));
  }
}

TEST(Averager, CountsOnlyTheBytesThatLeaveANode) {
  if (world_size() == 1) GTEST_SKIP();
  for (const unsigned label : node_labels()) {
    const LabeledComm comm(std::to_string(label));
    GradientAverager averager(comm.get(), "none", two_bucket_model());
    flat_step(averager, 0);
    std::array bytes{averager.stats().sent_bytes, averager.stats().original_bytes};
    MPI_Allreduce(MPI_IN_PLACE, bytes.data(), 2, MPI_UINT64_T, MPI_SUM, MPI_COMM_WORLD);
    // Headers add a few dozen bytes to each message of up to 256 KiB.
    EXPECT_NEAR(static_cast<double>(bytes[0]) / static_cast<double>(bytes[1]), 1, 0.01);
  }
}

}  // namespace
}  // namespace gradwire::testing
