// GradientAverager under lossy methods: their state, the optimizer's settings and checkpoints.
#include "averager_testing.h"
#include "base/hash.h"
#include "gradwire/methods.h"
#include "support/method_specs.h"

namespace gradwire::testing {
namespace {

using mpi::AdamSettings;
using mpi::GradientAverager;
using mpi::SgdSettings;
using ::testing::HasSubstr;
using ::testing::Not;

GradientAverager under_sgd(MPI_Comm comm, std::string_view spec, const ParameterInfos& model) {
  GradientAverager averager(comm, spec, model);
  averager.set_optimizer(SgdSettings{.momentum = 0.9});
  return averager;
}

/// This is the loop that a program writes without the class.
struct HandWritten {
  std::vector<LossyTensor> tensors;
  LocalGroup group;
  LossyState state;
  LossyBucket bucket;

  static std::vector<LossyTensor> tensors_of(const ParameterInfos& model) {
    std::vector<LossyTensor> tensors;
    for (const mpi::ParameterInfo& info : model)
      tensors.push_back({.name = info.name, .shape = info.shape});
    return tensors;
  }
  HandWritten(MPI_Comm comm, const char* spec, const ParameterInfos& model)
      : tensors(tensors_of(model)),
        group(mpi::local_group(comm, spec, tensors)),
        state(spec, group.node(), group.node_count()),
        bucket(state, 0, DType::f32, tensors, group) {}

  Values step(MPI_Comm comm, Values values) {
    for (const LossyTensor& tensor : tensors)
      if (state.has_momentum(tensor.name)) state.adjust(tensor.name, {.momentum = 0.9F});
    mpi::allreduce(bucket, values.data(), comm);
    state.end_step(true);
    // The averager gives each velocity but the first the size of a gradient.
    if (state.has_momentum(tensors.front().name) && state.step() > 1)
      for (float& value : values) value *= static_cast<float>(1 - 0.9);
    return values;
  }
};

TEST(LossyAverager, GivesTheMeansOfOneBucketOnAnyNodesAndTakesOverItsState) {
  const ParameterInfos model = two_bucket_model();
  const std::array specs{"dgc(warmup=0)", "powersgd", "topk", "dgc(warmup=0)"};
  for (std::size_t k = 0; k < specs.size(); ++k) {
    const LabeledComm comm(std::to_string(node_labels()[k]));
    HandWritten own(comm.get(), specs[k], model);
    GradientAverager averager = under_sgd(comm.get(), specs[k], model);
    for (unsigned step = 0; step < 3; ++step) {
      if (step == 2) {
        averager = under_sgd(comm.get(), specs[k], model);
        averager.load(own.state.save(), own.group);
      }
      EXPECT_TRUE(overlapped_step(averager, model.size(), step) ==
                  own.step(comm.get(), draw_gradient(averager, step)))
          << specs[k] << ", step " << step;
    }
  }
}

TEST(LossyAverager, ResumesEveryMethodBitForBit) {
  std::vector<std::string> specs{
      "lgc(keep=0.1,dense_below=64,start=1,learn=2,defaults=auto)",
      "qsgd\ntopk\tsecond.weight",
  };
  for (const Method& method : gradwire::specs()) {
    const SpecInfo info = method.name == "delta_dnn" ? SpecInfo() : describe_spec(method.name);
    if (info.kind == "lossy" && std::ranges::count(info.operations, "all-reduce") > 0 &&
        method.name != "adaptive")
      specs.emplace_back(spec_of(method));
  }
  // The second dtype makes a second bucket. Its values are the halves of seeded floats.
  ParameterInfos model = small_model();
  model.push_back({.name = "third.weight", .shape = {80, 64}, .dtype = DType::bf16});
  const auto step = [&](GradientAverager& averager, unsigned number) {
    Values values = draw_gradient(averager, number);
    for (float& value : std::span(values).subspan(averager.offset(3) / sizeof(float)))
      value = std::bit_cast<float>(std::bit_cast<std::uint32_t>(value) & 0xFFFF0000U);
    averager.average(values);
    read_settings(averager);
    averager.resync(values);
    return Bytes(bytes_of(values).begin(), bytes_of(values).end());
  };
  const LabeledComm comm(std::to_string(world_rank() / 2));
  for (const std::string& spec : specs) {
    GradientAverager first = under_sgd(comm.get(), spec, model);
    for (unsigned number = 0; number < 2; ++number) step(first, number);
    GradientAverager resumed = under_sgd(comm.get(), spec, model);
    resumed.load(first.save());
    for (unsigned number = 2; number < 5; ++number)
      EXPECT_TRUE(step(resumed, number) == step(first, number)) << spec << ", step " << number;
  }
  EXPECT_GT(specs.size(), 20);
}

TEST(LossyAverager, ResumesOnAnotherPlacementAndSaysSo) {
  if (world_size() < 3) GTEST_SKIP();
  const LabeledComm pairs(std::to_string(world_rank() / 2));
  GradientAverager first = under_sgd(pairs.get(), "topk", small_model());
  flat_step(first, 0);
  const LabeledComm in_turn(std::to_string(world_rank() % 2));
  GradientAverager resumed = under_sgd(in_turn.get(), "topk", small_model());
  resumed.load(first.save());
  EXPECT_THAT(warnings_of(resumed), HasSubstr("groups the ranks differently"));
  EXPECT_TRUE(flat_step(resumed, 1) == flat_step(first, 1));
}

TEST(LossyAverager, RefusesAWrongCheckpointOnAllRanksAndChangesNothing) {
  GradientAverager averager = under_sgd(MPI_COMM_WORLD, "topk", small_model());
  const Bytes older = averager.save();
  flat_step(averager, 0);
  const Bytes saved = averager.save();
  const auto refusal = [&](ErrorKind kind, const Bytes& bytes) {
    const bool is_culprit = world_rank() + 1 == world_size();
    const std::string text = common_error(kind, [&] { averager.load(is_culprit ? bytes : saved); });
    EXPECT_TRUE(averager.save() == saved);
    return text;
  };
  const auto saved_by = [](const char* spec, const ParameterInfos& model) {
    return GradientAverager(MPI_COMM_WORLD, spec, model).save();
  };
  using enum ErrorKind;
  EXPECT_THAT(refusal(invalid_argument, saved_by("dgc", small_model())), HasSubstr("dgc"));
  EXPECT_THAT(refusal(invalid_argument, saved_by("hhuff", small_model())), HasSubstr("lossless"));
  EXPECT_THAT(refusal(invalid_argument, saved_by("topk", two_bucket_model())),
              HasSubstr("embedding"));
  EXPECT_THAT(refusal(truncated, {}), HasSubstr("magic"));
  for (const std::size_t at : {std::size_t{0}, std::size_t{5}, saved.size() / 2}) {
    Bytes damaged = saved;
    damaged[at] ^= 1U;
    refusal(corrupt, damaged);
  }
  GradientAverager lossless(MPI_COMM_WORLD, "hhuff", small_model());
  lossless.load(saved_by("none", small_model()));
  EXPECT_THAT(common_error(invalid_argument, [&] { lossless.load(saved); }),
              HasSubstr("residuals"));
  if (world_size() == 1) return;
  EXPECT_THAT(refusal(transport, older), HasSubstr("`the state of step 0` on rank"));
  Bytes of_rank_0 = saved;
  MPI_Bcast(of_rank_0.data(), static_cast<int>(of_rank_0.size()), MPI_BYTE, 0, MPI_COMM_WORLD);
  EXPECT_THAT(refusal(invalid_argument, of_rank_0), HasSubstr("each rank loads its own"));
}

/// docs/spec/exchange-protocol.md 9.8 describes these bytes, which must stay readable.
TEST(LossyAverager, SavesTheDocumentedBytes) {
  if (world_size() > 1) GTEST_SKIP();
  const ParameterInfos model{{.name = "w", .shape = {2, 2}}};
  Bytes expected{'G', 'W', 'A', 'V', 2, 0, 0, 1, 0, 1, 1, 1, 'w', 0};
  expected.resize(expected.size() + 3 + 8 + 1);   // the flags, the trace and no norms
  for (const std::uint8_t zeros : Bytes{9, 1}) {  // the scale and the best ratio
    expected.push_back(zeros);
    expected.resize(expected.size() + sizeof(double) * zeros);
  }
  expected.resize(expected.size() + 5);  // the tensor's empty lists
  ByteWriter(expected).u64(hash64(expected));
  LossyState state("topk", 0, 1);
  state.add_tensor({.name = "w", .shape = {2, 2}});
  ByteWriter(expected).bytes(state.save());
  EXPECT_EQ(GradientAverager(MPI_COMM_WORLD, "topk", model).save(), expected);
}

TEST(LossyAverager, LeavesTheStateOfAParameterThatNoRankUsed) {
  const ParameterInfos model = small_model();
  const LabeledComm comm(std::to_string(world_rank() / 2));
  const char* const spec = "dgc(warmup=0,delay=ignore,values=f32,exact=true)";
  GradientAverager pausing = under_sgd(comm.get(), spec, model);
  GradientAverager steady = under_sgd(comm.get(), spec, model);
  flat_step(pausing, 0);
  flat_step(steady, 0);
  Values values = draw_gradient(pausing, 7);
  pausing.begin(values);
  pausing.ready(0);
  pausing.finish();
  read_settings(pausing);
  Values after_pause = flat_step(pausing, 1);
  Values expected = flat_step(steady, 1);
  for (const std::size_t p : {1, 2})
    EXPECT_TRUE(std::ranges::equal(part_of(after_pause, pausing, model, p),
                                   part_of(expected, steady, model, p)));
}

TEST(LossyAverager, ShortensTheOptimizersMomentumByTheDelay) {
  GradientAverager averager(MPI_COMM_WORLD, "topk", small_model());
  EXPECT_THROW(averager.sgd(0), Error);
  averager.set_optimizer(SgdSettings{.momentum = 0.9, .nesterov = true});
  averager.set_optimizer(AdamSettings{.beta2 = 0.5}, 2);
  // In step 4 a gradient can have waited for 4 steps, which leaves 6 of the horizon's 10.
  for (unsigned step = 0; step <= 4; ++step) flat_step(averager, step);
  EXPECT_NEAR(averager.sgd(0).momentum, 5.0 / 6, 1e-12);
  EXPECT_NEAR(1 - averager.sgd(0).dampening, 10.0 / 6, 1e-12);
  EXPECT_FALSE(averager.sgd(0).nesterov || averager.sgd(0).mean_is_velocity);
  EXPECT_TRUE(averager.sgd(1).nesterov && averager.sgd(1).momentum == 0.9) << "a bias never waits";
  EXPECT_NEAR(averager.adam(2).beta1, 5.0 / 6, 1e-12);
  EXPECT_EQ(averager.adam(2).beta2, 0.5);
  for (unsigned step = 5; step <= 16; ++step) flat_step(averager, step);
  EXPECT_NEAR(averager.sgd(0).momentum, 0.7, 1e-12) << "a third of the horizon stays";
  EXPECT_EQ(averager.adam(2).beta1, 0);
  EXPECT_EQ(averager.adam(2).beta2, 1 - 1.0 / 8) << "the horizon is half the steps so far";
  EXPECT_EQ(warnings_of(averager), "");
}

TEST(LossyAverager, AppliesMomentumOnceAndWarnsWhereItCannot) {
  // Returns the factor on a constant gradient of the bias in the second step, and the warnings. A
  // momentum m that is taken over gives (1 + m) (1 - m).
  const auto run = [](const char* spec, const std::optional<mpi::OptimizerSettings>& optimizer) {
    GradientAverager averager(MPI_COMM_WORLD, spec, small_model());
    if (optimizer) averager.set_optimizer(*optimizer);
    Values values;
    for (int step = 0; step < 2; ++step) {
      values.assign(averager.bytes() / sizeof(float), 1);
      averager.average(values);
      read_settings(averager);
    }
    const float factor = std::round(100 * values[averager.offset(1) / sizeof(float)]) / 100;
    const bool is_sgd = optimizer && std::holds_alternative<SgdSettings>(*optimizer);
    return std::tuple(factor, is_sgd && averager.sgd(1).mean_is_velocity, warnings_of(averager));
  };
  using ::testing::FieldsAre;
  EXPECT_THAT(run("dgc", SgdSettings{.momentum = 0.5}), FieldsAre(0.75F, true, ""));
  EXPECT_THAT(run("dgc(momentum=0.9)", SgdSettings{}), FieldsAre(1.9F, false, ""));
  EXPECT_THAT(run("dgc", SgdSettings{}), FieldsAre(1, false, ""));
  EXPECT_THAT(run("dgc", AdamSettings{}), FieldsAre(1, false, ""));
  EXPECT_THAT(run("dgc(momentum=0.9)", AdamSettings{}),
              FieldsAre(1, false, HasSubstr("correction is turned off")));
  EXPECT_THAT(run("dgc(momentum=0)", AdamSettings{}), FieldsAre(1, false, ""));
  EXPECT_THAT(run("dgc", {}), FieldsAre(1, false, ""));
  EXPECT_THAT(run("dgc(momentum=0.9)", {}), FieldsAre(1.9F, false, ""));
  EXPECT_THAT(run("dgc", SgdSettings{.momentum = 0.5, .has_stepped = true}),
              FieldsAre(0.75F, true, HasSubstr("the optimizer has taken steps before")));
  EXPECT_THAT(run("topk(keep=0.1)", SgdSettings{}), FieldsAre(1, false, ""));
  EXPECT_THAT(run("topk", mpi::OtherOptimizer{.name = "RMSprop", .momentum = 0.5}),
              FieldsAre(1, false, ""));
}

TEST(LossyAverager, RefusesARuleThatMatchesNothingOnAllRanks) {
  for (const std::string field : {"second.wieght", "second", "second.weight, first.weight"}) {
    const std::string error = common_error(ErrorKind::invalid_argument, [&field] {
      const GradientAverager averager(MPI_COMM_WORLD, "topk\nlossless\t" + field, small_model());
    });
    EXPECT_THAT(error, HasSubstr("matches no tensor (did you mean 'second.weight'?)")) << field;
  }
}

TEST(LossyAverager, GivesTheSameMeansForAPatternAndForASpecFromAWindowsFile) {
  const auto mean_under = [](const char* spec) {
    GradientAverager averager = under_sgd(MPI_COMM_WORLD, spec, small_model());
    return flat_step(averager, 1);
  };
  const Values named = mean_under("topk\nlossless\tsecond.weight");
  EXPECT_FALSE(named == mean_under("topk"));
  EXPECT_TRUE(named == mean_under("topk\nlossless\tsecond.*"));
  EXPECT_TRUE(named == mean_under("\xEF\xBB\xBFtopk\r\n\r\nlossless\t second.weight \r\n"));
  EXPECT_TRUE(mean_under("hhuff") == mean_under("hhuff\r\n"));
}

TEST(LossyAverager, AveragesTheWeightsWhenSgcNeedsIt) {
  mpi::detail::Averager averager(MPI_COMM_WORLD, "sgc(resync=3)", small_model());
  averager.set_optimizer(SgdSettings{.momentum = 0.9});
  const Values own = draw_gradient(averager, 9);
  const Values mean = mean_of_ranks(own);
  for (unsigned step = 1; step <= 4; ++step) {
    flat_step(averager, step);
    Values weights = own;
    EXPECT_EQ(averager.needs_resync(), step % 3 == 0);
    averager.resync(weights);
    EXPECT_TRUE(weights == (step % 3 == 0 ? mean : own));
  }
  EXPECT_THAT(warnings_of(averager), Not(HasSubstr("call resync")));
  for (unsigned step = 5; step <= 7; ++step) flat_step(averager, step);
  EXPECT_THAT(warnings_of(averager), HasSubstr("call resync"));
}

}  // namespace
}  // namespace gradwire::testing
