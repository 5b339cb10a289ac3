#include "training/outcome.h"

#include <gmock/gmock.h>

namespace gradwire::training {
namespace {

/// Returns the last outcome of a window for each pair of a residual's norm and a gradient's.
Outcome outcome_after(const std::vector<std::pair<float, double>>& windows) {
  LossyState state("topk", 0, 1);
  const LossyTensor tensor{.name = "w", .shape = {300, 300}};
  state.add_tensor(tensor);
  const Tensors tensors(state, {tensor});
  Advice advice;
  OutcomeCheck check(tensors, advice);
  for (const auto& [residual, gradient] : windows) {
    std::ranges::fill(state.writable_array("w", LossyArray::residual), residual / 300);
    History history;
    history.sizes["w"] = {gradient};
    Spikes spikes(tensors);
    spikes.load(history);
    for (unsigned step = 0; step < OutcomeCheck::kWindow; ++step)
      check.end_step(/*is_skipped=*/false, /*overflows=*/false, spikes);
  }
  Outcome outcome = check.outcome().value_or(Outcome());
  EXPECT_EQ(advice.take(), outcome.warnings);
  EXPECT_NEAR(outcome.residual / windows.back().first, 1, 1e-6);
  return outcome;
}

TEST(OutcomeCheck, WarnsOfAResidualThatIsBothLargeAndGrowing) {
  EXPECT_THAT(outcome_after({{500, 1}, {1010, 1}, {2000, 1}}).warnings,
              ::testing::ElementsAre(::testing::HasSubstr("is still growing")));
  EXPECT_TRUE(outcome_after({{500, 1}, {990, 1}}).warnings.empty());
  EXPECT_TRUE(outcome_after({{5000, 1}, {4000, 1}, {4500, 1}}).warnings.empty());
  EXPECT_TRUE(outcome_after({{5, 1}, {6, 1e-6}}).warnings.empty());
}

}  // namespace
}  // namespace gradwire::training
