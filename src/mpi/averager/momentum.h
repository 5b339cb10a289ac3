// How a lossy method and the caller's optimizer share the momentum. The rules are those of the
// Python package, which docs/reference/lossy.md explains under "Delay compensation" and "DGC".
#pragma once

#include <optional>
#include <vector>

#include "gradwire/averager.h"
#include "mpi/averager/advice.h"
#include "training/spec.h"

namespace gradwire::mpi {

/// What is known of one parameter's optimizer.
class Momentum {
 public:
  void set_optimizer(const OptimizerSettings& settings) { optimizer_ = settings; }
  bool is_under_adam() const noexcept;
  /// Tells whether the optimizer has taken steps before, as far as that is known.
  bool has_history() const noexcept;

  /// Decides who applies the momentum in the step that begins, for a method that can.
  LossyAdjustment hand_over(const training::TrainingSpec& spec, Advice& advice);
  /// Takes the result of a step in which the gradient has waited for so long, if at all.
  void end_step(const std::optional<LossyDelay>& delay, Advice& advice);
  /// Warns that a lossless gradient gets no momentum from the method, if it has none otherwise.
  void note_bypass(const training::TrainingSpec& spec, Advice& advice) const;

  /// These are empty for another kind of optimizer. `steps` counts the averager's earlier ones.
  std::optional<SgdSettings> sgd() const;
  std::optional<AdamSettings> adam(std::uint64_t steps) const;

  /// Once an optimizer has had momentum, the method no longer falls back to its own. Checkpoints
  /// keep this.
  bool had_momentum() const noexcept { return had_momentum_; }
  void resume(bool had_momentum) noexcept;

 private:
  template <typename Settings>
  const Settings* optimizer_as() const noexcept {
    return optimizer_ ? std::get_if<Settings>(&*optimizer_) : nullptr;
  }
  std::optional<double> momentum() const noexcept;
  std::string name() const;

  std::optional<OptimizerSettings> optimizer_;
  bool had_momentum_ = false;
  bool is_taken_over_ = false;  ///< The method has applied SGD's momentum in the last step.
  double delay_ = 0;            ///< The optimizer is to compensate so many steps.
};

}  // namespace gradwire::mpi
