#include "mpi/averager/momentum.h"

#include <algorithm>
#include <bit>

#include "base/formatted.h"

namespace gradwire::mpi {
namespace {

/// At 0, PyTorch's SGD would ignore the dampening and create no velocity.
constexpr double kLeastMomentum = 1e-6;
/// This is the horizon of Adam's default beta2.
constexpr double kLongestVarianceHorizon = 1000;

/// A momentum spreads a gradient over 1 / (1 - beta) steps, its horizon. This takes the delay off.
double shortened(double beta, double delay) {
  return 1 - 1 / std::max(1 / (1 - beta) - delay, 1.0);
}

/// Lets the second moment span as many updates of an element as it spanned steps. Adam's bias
/// correction assumes a constant beta2, but is near 1 for a horizon of half the steps so far.
double lengthened(double beta2, double delay, std::uint64_t steps) {
  const double limit = std::max(static_cast<double>(std::bit_floor(steps)) / 2, 1.0);
  const double horizon = std::min({(1 + delay) / (1 - beta2), kLongestVarianceHorizon, limit});
  return std::max(beta2, 1 - 1 / horizon);
}

}  // namespace

bool Momentum::is_under_adam() const noexcept { return optimizer_as<AdamSettings>() != nullptr; }

bool Momentum::has_history() const noexcept {
  if (const auto* sgd = optimizer_as<SgdSettings>()) return sgd->has_stepped;
  const auto* adam = optimizer_as<AdamSettings>();
  return adam != nullptr && adam->steps.value_or(0) > 1;
}

std::optional<double> Momentum::momentum() const noexcept {
  if (const auto* sgd = optimizer_as<SgdSettings>()) return sgd->momentum;
  if (const auto* adam = optimizer_as<AdamSettings>()) return adam->beta1;
  const auto* other = optimizer_as<OtherOptimizer>();
  return other != nullptr ? other->momentum : std::nullopt;
}

std::string Momentum::name() const {
  if (optimizer_as<SgdSettings>() != nullptr) return "SGD";
  if (is_under_adam()) return "Adam";
  const auto* other = optimizer_as<OtherOptimizer>();
  return other != nullptr && !other->name.empty() ? other->name : "an unknown optimizer";
}

LossyAdjustment Momentum::hand_over(const training::TrainingSpec& spec, Advice& advice) {
  const std::optional<double> own = momentum();
  const bool has_momentum = own.value_or(0) > 0;
  const auto* sgd = optimizer_as<SgdSettings>();
  had_momentum_ |= has_momentum;
  is_taken_over_ = sgd != nullptr && has_momentum && static_cast<float>(sgd->momentum) < 1;
  if (is_taken_over_)
    return {.momentum = static_cast<float>(sgd->momentum), .nesterov = sgd->nesterov};
  if (has_momentum && spec.has_own_momentum) {
    advice.warn(formatted(
        "{} has its own momentum, so momentum correction is turned off and plain error feedback "
        "remains. To keep the correction use SGD; to silence this, add momentum=0 to the spec",
        name()));
  }
  if (had_momentum_) return {.momentum = 0};
  if (!own && spec.has_own_momentum) {
    advice.warn(formatted(
        "if {} applies momentum to this model's gradients, it is applied twice; {}add momentum=0 "
        "to the spec",
        name(), optimizer_ ? "" : "describe it with set_optimizer, or "));
  }
  return {};
}

void Momentum::end_step(const std::optional<LossyDelay>& delay, Advice& advice) {
  delay_ = 0;
  if (!delay || is_taken_over_) return;  // A method shortens its own momentum by itself.
  if (delay->compensate) delay_ = delay->steps;
  // Only a delay that is as long as the momentum's own is worth a warning, and none under SGD.
  const double beta = momentum().value_or(0);
  const bool is_long = beta > 0.5 && beta <= delay->steps / (delay->steps + 1);
  if (!is_long || optimizer_as<SgdSettings>() != nullptr) return;
  if (is_under_adam() && delay->compensate) return;
  advice.warn(formatted(
      "error feedback delays gradients, and the momentum of {} delays them again, which can cost "
      "much accuracy. {}, or silence this with delay=ignore",
      name(),
      is_under_adam() ? "Add delay=compensate to the method's parameters"
                      : "Only SGD, Adam and AdamW can be compensated; lower its momentum"));
}

void Momentum::note_bypass(const training::TrainingSpec& spec, Advice& advice) const {
  if (!spec.has_own_momentum || momentum() != 0) return;
  advice.warn(
      "f64 gradients are sent losslessly and get no momentum from the method; give SGD the "
      "momentum, which then covers all");
}

std::optional<SgdSettings> Momentum::sgd() const {
  const auto* given = optimizer_as<SgdSettings>();
  if (given == nullptr) return std::nullopt;
  SgdSettings sgd = *given;
  sgd.mean_is_velocity = is_taken_over_;
  if (delay_ == 0 || sgd.momentum <= 0 || sgd.momentum >= 1) return sgd;
  // With under a third of the horizon, learning rates that dense training tolerates can diverge.
  const double delay = std::min(delay_, 2.0 / 3 / (1 - given->momentum));
  sgd.momentum = std::max(shortened(given->momentum, delay), kLeastMomentum);
  // Each gradient keeps its total weight, and the velocity its scale.
  sgd.dampening = 1 - (1 - given->dampening) * (1 - sgd.momentum) / (1 - given->momentum);
  sgd.nesterov = false;
  return sgd;
}

std::optional<AdamSettings> Momentum::adam(std::uint64_t steps) const {
  const auto* given = optimizer_as<AdamSettings>();
  if (given == nullptr) return std::nullopt;
  if (delay_ == 0) return *given;
  return AdamSettings{
      .beta1 = shortened(given->beta1, delay_),
      .beta2 = lengthened(given->beta2, delay_, given->steps.value_or(steps)),
      .steps = given->steps,
  };
}

void Momentum::resume(bool had_momentum) noexcept {
  had_momentum_ = had_momentum;
  is_taken_over_ = false;
  delay_ = 0;
}

}  // namespace gradwire::mpi
