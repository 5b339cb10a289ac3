#include "training/outcome.h"

#include <cmath>

#include "base/formatted.h"

namespace gradwire::training {
namespace {

constexpr double kMostOverflows = 0.6;  ///< A GradScaler skips its first steps.
constexpr double kMostRemoved = 0.75;
/// A residual may hold so many gradients, or kGradientsPerDelay for each step of the delay.
constexpr double kMostResidual = 1000;
constexpr double kGradientsPerDelay = 20;  ///< A momentum of 0.9 adds each gradient ten times.

double longest_delay(const LossyState& state) {
  double longest = 0;
  for (const LossyDelay& delay : state.delays()) longest = std::max(longest, delay.steps);
  return longest;
}

}  // namespace

void OutcomeCheck::note_ratio(double ratio) {
  ratios_.push_back(ratio);
  best_ratio_ = std::max(best_ratio_, std::min(ratio, 1.0));
}

void OutcomeCheck::end_step(bool is_skipped, bool overflows, const Spikes& spikes) {
  skipped_ += is_skipped ? 1 : 0;
  overflows_ += overflows ? 1 : 0;
  if (++steps_ < kWindow) return;
  // Other discards cause no warning here, because healthy loops make any number of them.
  if (overflows_ > kMostOverflows * kWindow) {
    warn(Problem::overflows,
         formatted("{} of the last {} steps were skipped because their gradients were not finite, "
                   "so the model may have stopped training. Compare with the spec 'lossless'",
                   overflows_, kWindow));
  }
  Outcome outcome;
  outcome.skipped = static_cast<double>(skipped_) / kWindow;
  outcome.removed = check_removed();
  outcome.residual = check_residual(spikes);
  for (const auto& [problem, text] : warnings_) outcome.warnings.push_back(text);
  outcome_ = std::move(outcome);
  steps_ = skipped_ = overflows_ = 0;
  ratios_.clear();
}

double OutcomeCheck::check_removed() {
  if (ratios_.empty() || best_ratio_ == 0) return 0;
  const auto median = ratios_.begin() + std::ssize(ratios_) / 2;
  std::ranges::nth_element(ratios_, median);
  const double share = std::max(1 - *median / best_ratio_, 0.0);
  if (share > kMostRemoved && minds_size_) {
    warn(
        Problem::removed,
        formatted("in the last {} steps, the loop removed {:.0f}% of the delivered gradient before "
                  "the optimizer's step, probably by clipping, and that part is lost. A delivered "
                  "element is the sum of many steps, so a limit that suits dense gradients can be "
                  "too low. Raise the limit of clip_grad_norm_ or clip_grad_value_, or use qsgd",
                  kWindow, 100 * share));
  }
  return share;
}

double OutcomeCheck::check_residual(const Spikes& spikes) {
  double gradient_squares = 0;
  double squares = 0;
  for (std::size_t t = 0; t < tensors_->size(); ++t) {
    if (spikes.usual_size(t) == 0) continue;
    gradient_squares += std::pow(spikes.usual_size(t), 2);
    const lossy::TensorCoder* const coder = tensors_->coder(t);
    if (coder == nullptr) continue;
    for (const LossyArray kind : {LossyArray::residual, LossyArray::mean_residual})
      squares += coder->state_array(kind).estimated_squares(coder->elements());
  }
  // Gradients shrink as a model converges, which must not look like a growing residual.
  largest_gradient_ = std::max(largest_gradient_, std::sqrt(gradient_squares));
  if (largest_gradient_ == 0) return 0;
  const double norm = std::sqrt(squares);
  const bool grows = norm > largest_residual_ && largest_residual_ > 0;
  largest_residual_ = std::max(largest_residual_, norm);
  const double gradients = norm / largest_gradient_;
  if (grows && gradients > kMostResidual &&
      gradients > kGradientsPerDelay * longest_delay(tensors_->state())) {
    warn(Problem::residual,
         formatted("the residual has reached {:.3g} times the norm of a gradient and is still "
                   "growing, so error feedback does not deliver what it holds back. Compress less "
                   "(a higher keep, levels or matrix_rank), or use the method's defaults",
                   gradients));
  }
  return gradients;
}

void OutcomeCheck::warn(Problem problem, const std::string& text) {
  if (const auto [entry, is_new] = warnings_.try_emplace(problem, text); is_new)
    advice_->warn(entry->second);
}

}  // namespace gradwire::training
