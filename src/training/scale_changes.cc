#include "training/scale_changes.h"

#include <cmath>

namespace gradwire::training {
namespace {

constexpr double kLevelSteps = 3;
/// Norms in bfloat16 differ by less than this share if they differ only by rounding.
constexpr double kEqualShare = 0.005;
/// This is the logarithm of 1.4.
constexpr double kLeastChange = 0.336;

bool is_near(double a, double b, double share) { return std::abs(a - b) <= share * b; }

}  // namespace

void ScaleChanges::note_announced(double loss_scale) {
  if (std::exchange(announced_, loss_scale) != loss_scale) level_ = steps_ = 0;
}

void ScaleChanges::note_step(const Clipping::Step& step, double incoming) {
  if (!step.is_exact) return;
  if (steps_ == 0 || !is_near(step.ratio, ratio_, kEqualShare)) {
    ratio_ = step.ratio;
    first_applied_ = step.applied;
    steps_ = 0;
  }
  steps_ = std::min(steps_ + 1, kLevelSteps);
  if (steps_ < kLevelSteps || is_near(step.applied, first_applied_, 2 * kEqualShare)) return;
  if (const double change = std::log(level_ / ratio_);
      level_ > 0 && std::abs(change) > kLeastChange) {
    found_ = level_ / ratio_;
    const double unexplained = std::log(incoming / level_incoming_) - change;
    is_confirmed_ = std::abs(unexplained) < std::abs(change) / 2 ? 1 : 0;
  }
  level_ = ratio_;
  level_incoming_ = incoming;
}

void ScaleChanges::agree(double factor) noexcept {
  found_ = is_confirmed_ = 0;
  if (factor == 0) return;
  agreed_ = factor;
  // A rank with few nonzero shards must not find the same change again.
  if (steps_ < kLevelSteps || level_ != ratio_) level_ = 0;
}

void ScaleChanges::save(History& history) const {
  history.scale = {
      level_,     level_incoming_, ratio_,        first_applied_, steps_,
      announced_, found_,          is_confirmed_, agreed_,
  };
}

void ScaleChanges::load(const History& history) {
  std::size_t next = 0;
  for (double* const field : {
           &level_,
           &level_incoming_,
           &ratio_,
           &first_applied_,
           &steps_,
           &announced_,
           &found_,
           &is_confirmed_,
           &agreed_,
       }) {
    const double value = history.scale[next++];
    *field = std::isfinite(value) ? std::max(value, 0.0) : 0;
  }
}

}  // namespace gradwire::training
