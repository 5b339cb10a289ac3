#include "feedback/spike_guard.h"

#include <algorithm>
#include <cmath>
#include <vector>

#include <gtest/gtest.h>

namespace gradwire::feedback {
namespace {

constexpr std::size_t kGuardedElements = 4 * Feedback::kBlockValues;

/// Adds a gradient whose elements are all `value`, and returns its size.
double add_guarded(SpikeGuard& guard, Feedback& feedback, float value, std::size_t piece) {
  const std::vector<float> values(piece, value);
  guard.watch(3 * std::sqrt(double{kGuardedElements}));
  for (std::size_t first = 0; first < kGuardedElements; first += piece) {
    guard.before_add(feedback, gradient_of(values), first);
    EXPECT_TRUE(feedback.add(gradient_of(values), first));
  }
  return guard.take_size();
}

bool all_equal_to(std::span<const float> values, float expected) {
  return std::ranges::count(values, expected) == std::ptrdiff_t{kGuardedElements};
}

TEST(SpikeGuard, ScalesASpikeAndKeepsTheGradientsBeforeIt) {
  for (const std::size_t piece : {kGuardedElements, Feedback::kBlockValues}) {
    Feedback feedback({.kind = FeedbackKind::dgc, .momentum = 0.5F}, "weight", {kGuardedElements});
    SpikeGuard guard;
    EXPECT_EQ(add_guarded(guard, feedback, 3, piece), 3 * std::sqrt(double{kGuardedElements}));
    EXPECT_FALSE(guard.has_copy_of_step()) << "a gradient at the limit is no spike";
    guard.forget();
    add_guarded(guard, feedback, 3.5F, piece);
    ASSERT_TRUE(guard.has_copy_of_step());
    guard.scale(feedback, 0.25F);  // The momentum has gone from 3 to 5, the residual from 3 to 8.
    EXPECT_TRUE(all_equal_to(feedback.momentum(), 3.5F));
    EXPECT_TRUE(all_equal_to(feedback.residual(), 4.25F));
    guard.scale(feedback, 0);
    EXPECT_TRUE(all_equal_to(feedback.residual(), 3));
    guard.forget();
    EXPECT_FALSE(guard.has_copy_of_step());
  }
}

TEST(SpikeGuard, KeepsTheCopyFromBeforeTheFirstSpike) {
  Feedback feedback(FeedbackOptions(), "weight", {kGuardedElements});
  SpikeGuard guard;
  add_guarded(guard, feedback, 1e30F, kGuardedElements);
  add_guarded(guard, feedback, 1e20F, kGuardedElements);
  guard.scale(feedback, 0);
  EXPECT_TRUE(all_equal_to(feedback.residual(), 0));
}

}  // namespace
}  // namespace gradwire::feedback
