// Measures the gradients that enter error feedback, and copies the arrays before a spike is added.
// A training loop may then clip or drop the spike without losing the gradients before it.
#pragma once

#include <cmath>
#include <functional>
#include <optional>

#include "feedback/feedback.h"

namespace gradwire::feedback {

class SpikeGuard {
 public:
  /// An array of zeros may be empty.
  struct Copy {
    StateArray residual;
    StateArray momentum;
  };

  /// Measures the next gradient, which is a spike once its size exceeds `limit`. The size of a
  /// single piece is its norm, and that of several the largest estimate of the whole norm so far.
  void watch(double limit) noexcept;
  bool is_watching() const noexcept { return limit_.has_value(); }
  /// Call it before each of a gradient's consecutive pieces is added to `feedback`.
  void before_add(const Feedback& feedback, const Gradient& piece, std::size_t first);
  /// The norm above which a whole gradient would need a copy.
  double limit() const noexcept { return limit_ && !before_ ? *limit_ : HUGE_VAL; }
  /// `before_add` for a piece that is `share` of the tensor, and has been measured elsewhere.
  void note(double squares, double share, const std::function<Copy()>& copy);
  static Copy copy_of(const Feedback& feedback);
  /// Ends the measurement.
  double take_size() noexcept;

  /// Multiplies by `factor` what has changed since the first spike, if there was one.
  void scale(Feedback& feedback, float factor) const;
  /// Tells whether the copy is from before all that was added since `forget`.
  bool has_copy_of_step() const noexcept { return before_ && !has_added_before_copy_; }
  void forget() noexcept {
    before_.reset();
    has_added_before_copy_ = false;
  }

 private:
  std::optional<double> limit_;
  double squares_ = 0;
  double size_ = 0;
  std::optional<Copy> before_;
  bool has_added_before_copy_ = false;
};

}  // namespace gradwire::feedback
