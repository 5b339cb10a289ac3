// Checks that the gradients of a lossy method reach the weights, whatever the loop does.
//
// The rest of this folder handles the loops that are known. This check looks only at the result:
// how many steps overflowed, how much of the delivered gradient the loop removed, and how large the
// residual has grown. It never changes the method's state, so each rank judges its own part of the
// model without communication.
#pragma once

#include <map>

#include "training/advice.h"
#include "training/spikes.h"

namespace gradwire::training {

/// docs/guide/lossy.md describes the fields.
struct Outcome {
  double skipped = 0;
  double removed = 0;
  double residual = 0;
  std::vector<std::string> warnings;
};

class OutcomeCheck {
 public:
  static constexpr unsigned kWindow = 50;  ///< An outcome covers so many steps.

  OutcomeCheck(const Tensors& tensors, Advice& advice) : tensors_(&tensors), advice_(&advice) {}

  /// It describes the last complete window.
  const std::optional<Outcome>& outcome() const noexcept { return outcome_; }

  /// Call it for an optimizer whose steps become shorter with the gradient, unlike those of Adam.
  void note_minds_size() noexcept { minds_size_ = true; }
  /// Takes the norm of what an optimizer was given, over that of the delivered gradient.
  void note_ratio(double ratio);
  /// Call it between passes.
  void end_step(bool is_skipped, bool overflows, const Spikes& spikes);

  void save(History& history) const { history.best_ratio = best_ratio_; }
  void load(const History& history) { best_ratio_ = history.best_ratio; }

 private:
  enum class Problem : std::uint8_t { overflows, removed, residual };

  double check_removed();
  double check_residual(const Spikes& spikes);
  void warn(Problem problem, const std::string& text);

  const Tensors* tensors_;
  Advice* advice_;
  std::optional<Outcome> outcome_;
  std::map<Problem, std::string> warnings_;
  /// It is the largest so far, up to 1. A loop that scales all gradients by it loses nothing.
  double best_ratio_ = 0;
  bool minds_size_ = false;
  double largest_gradient_ = 0;
  double largest_residual_ = 0;
  // These describe the current window.
  unsigned steps_ = 0;
  unsigned skipped_ = 0;
  unsigned overflows_ = 0;
  std::vector<double> ratios_;
};

}  // namespace gradwire::training
