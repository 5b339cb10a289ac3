// LossyState::warning names the mistakes of a training loop, and is empty for a correct one.
#include <gmock/gmock.h>

#include "methods/registry.h"
#include "support/lossy_testing.h"
#include "support/method_specs.h"

namespace gradwire {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;
using testing::World;

std::string warning_for(const std::string& spec, const std::vector<LossyTensor>& tensors) {
  return World(spec, 1, tensors).states[0]->warning(false);
}

TEST(LossyWarning, NamesAFlatBufferThatIsSentLosslessly) {
  for (const std::string spec :
       {"dgc(keep=0.001,defaults=plain)", "topk", "powersgd", "topk\nlossless\tbias"}) {
    const std::string warning = warning_for(spec, {{.name = "all", .shape = {19200}}});
    EXPECT_THAT(warning, HasSubstr("all of shape (19200)")) << spec;
    EXPECT_THAT(warning, HasSubstr("flat buffer")) << spec;
    EXPECT_EQ(warning_for(spec, {{.name = "all", .shape = {120, 160}}}), "") << spec;
  }
  for (const std::string spec : {"topk(dense_vectors=false)", "qsgd(dense_vectors=false)"})
    EXPECT_EQ(warning_for(spec, {{.name = "all", .shape = {19200}}}), "") << spec;
}

TEST(LossyWarning, SuggestsAQuantizerForThinMatrices) {
  const std::vector<LossyTensor> tensors{{.name = "adapter", .shape = {8, 512}}};
  EXPECT_THAT(warning_for("powersgd", tensors), HasSubstr("(8, 512). Use 'qsgd'"));
  EXPECT_THAT(warning_for("powersgd", tensors), Not(HasSubstr("flat buffer")));
  EXPECT_EQ(warning_for("qsgd", tensors), "");
}

TEST(LossyWarning, NeedsMoreThanHalfOfALargeEnoughModelToStayUncompressed) {
  EXPECT_EQ(warning_for("topk", {{.name = "v", .shape = {4095}}}), "");
  EXPECT_NE(warning_for("topk", {{.name = "v", .shape = {4096}}}), "");
  const LossyTensor matrix{.name = "m", .shape = {100, 100}};
  EXPECT_EQ(warning_for("topk", {matrix, {.name = "v", .shape = {10000}}}), "");
  EXPECT_NE(warning_for("topk", {matrix, {.name = "v", .shape = {10001}}}), "");
}

TEST(LossyWarning, IgnoresTensorsThatTheCallerHasExempted) {
  EXPECT_EQ(warning_for("topk", {{.name = "v", .shape = {9000}, .exact = true}}), "");
  EXPECT_EQ(warning_for("topk\nlossless\tv", {{.name = "v", .shape = {9000}}}), "");
  EXPECT_EQ(warning_for("lossless\ntopk\tm", {{.name = "v", .shape = {9000}}}), "");
}

TEST(LossyWarning, NamesAStepThatIsNeverEndedEvenIfBucketsAreRecreated) {
  for (const bool recreates : {false, true}) {
    World ranks("topk", 1);
    LossyState& state = *ranks.states[0];
    ranks.step(0);
    ranks.exchange_all({});
    EXPECT_EQ(state.warning(), "");
    ranks.exchanges.clear();
    if (recreates) ranks.buckets[0] = LossyBucket(state, 0, DType::f32, testing::kTensors);
    ranks.exchange_all({});
    EXPECT_THAT(state.warning(), HasSubstr("end_step"));
  }
}

TEST(LossyWarning, AllowsRepeatingAStepAfterAFailureOrALoad) {
  World ranks("topk", 1);
  LossyState& state = *ranks.states[0];
  ranks.step(0);
  const Bytes saved = state.save();
  ranks.exchange_all({});
  state.end_step(false);
  ranks.exchange_all({});
  EXPECT_EQ(state.warning(), "");
  state.load(saved);
  ranks.exchange_all({});
  EXPECT_EQ(state.warning(), "");
}

LossyBucket bucket_of_matrices(LossyState& state, std::uint32_t index,
                               const std::vector<std::string>& names) {
  std::vector<LossyTensor> tensors;
  tensors.reserve(names.size());
  for (const std::string& name : names) tensors.push_back({.name = name, .shape = {16, 16}});
  return {state, index, DType::f32, tensors};
}

void exchange_zeros(LossyBucket& bucket) {
  Bytes gradient(bucket.bytes());
  const auto running = bucket.reduce(gradient, 0);
  while (const auto transfer = running->next()) running->complete(transfer->id, transfer->send);
  ASSERT_FALSE(running->error());
}

void exchange_in_new_bucket(LossyState& state, std::uint32_t index,
                            const std::vector<std::string>& names) {
  LossyBucket bucket = bucket_of_matrices(state, index, names);
  exchange_zeros(bucket);
}

TEST(LossyWarning, NamesATensorOfTwoBucketsAfterTheStepHasEnded) {
  for (const std::string spec : {"dgc(momentum=0)", "topk", "powersgd", "qsgd"}) {
    for (const std::uint32_t second_index : {0U, 1U}) {
      LossyState state(spec, 0, 1);
      LossyBucket first = bucket_of_matrices(state, 0, {"a", "weight"});
      LossyBucket second = bucket_of_matrices(state, second_index, {"b", "weight"});
      exchange_zeros(first);
      exchange_zeros(second);
      state.end_step(true);
      const bool warns = state.warning(false).find("named 'weight'") != std::string::npos;
      EXPECT_EQ(warns, spec != "qsgd") << spec;  // qsgd has no state that could mix.
    }
  }
}

TEST(LossyWarning, NamesATensorOfTwoShortLivedBucketsInTheSecondStep) {
  LossyState state("topk", 0, 1);
  for (int step = 0; step < 2; ++step) {
    EXPECT_EQ(state.warning(), "");
    for (const std::uint32_t layer : {0U, 1U}) exchange_in_new_bucket(state, layer, {"weight"});
    state.end_step(true);
  }
  EXPECT_THAT(state.warning(), HasSubstr("0 and 1, exchanged a tensor named 'weight'"));
}

TEST(LossyWarning, AllowsExchangingEveryMicroBatch) {
  LossyState state("topk", 0, 1);
  LossyBucket kept = bucket_of_matrices(state, 0, {"kept"});
  std::array alternating{
      bucket_of_matrices(state, 1, {"declared"}),
      bucket_of_matrices(state, 2, {"declared"}),
  };
  for (int step = 0; step < 3; ++step) {
    for (std::size_t batch = 0; batch < 4; ++batch) {
      exchange_zeros(kept);
      state.adjust("declared", {.accumulates = batch > 0});
      exchange_zeros(alternating.at(batch % 2));
      exchange_in_new_bucket(state, 3, {"recreated"});
    }
    state.end_step(true);
    EXPECT_EQ(state.warning(), "");
  }
}

TEST(LossyWarning, AllowsRegroupingTensorsBetweenStepsOrMicroBatches) {
  LossyState state("topk", 0, 1);
  LossyBucket kept = bucket_of_matrices(state, 2, {"a", "b"});
  for (int round = 0; round < 3; ++round) {
    exchange_in_new_bucket(state, 0, {"a", "b"});
    exchange_in_new_bucket(state, 1, {"b"});
    exchange_in_new_bucket(state, 0, {"a"});
    state.end_step(true);
    exchange_zeros(kept);
    state.end_step(true);
    EXPECT_EQ(state.warning(), "");
  }
}

TEST(LossyWarning, HasALineForEachProblem) {
  World ranks("dgc(keep=0.001,defaults=plain)", 1, {{.name = "all", .shape = {19200}}});
  ranks.step(0);
  ranks.exchange_all({});
  ranks.exchange_all({});
  EXPECT_EQ(std::ranges::count(ranks.states[0]->warning(), '\n'), 1);
}

TEST(LossyMomentum, IsWhatTheMeansOfEveryMethodInclude) {
  std::vector<std::string> specs{"dgc(momentum=0.5)", "auto(method=dgc)"};
  for (const Method& method : lossy::registered_methods())
    if (method.uses.starts_with("training")) specs.emplace_back(testing::spec_of(method));
  for (const std::string& spec : specs) {
    for (const bool adjusts : {false, true}) {
      World ranks(spec, 1, {{.name = "w", .shape = {8}, .exact = true}});
      LossyState& state = *ranks.states[0];
      // After a gradient of 1, the mean of a zero gradient is the momentum.
      for (const float value : {1.0F, 0.0F}) {
        if (adjusts) state.adjust("w", {.momentum = 0.25F});
        ranks.data[0].assign(ranks.n, value);
        ranks.exchange_all({});
        state.end_step(true);
      }
      const float expected = adjusts && state.has_momentum("w") ? 0.25F : state.momentum("w");
      EXPECT_EQ(ranks.data[0][0], expected) << spec;
    }
  }
}

}  // namespace
}  // namespace gradwire
