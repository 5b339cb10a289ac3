// Notices a loop that changes its own loss scale without saying so.
//
// Such a loop multiplies its loss by a scale and divides the means by it, so the residuals are in
// units of that scale. The ratio of the applied gradient to the delivered one then stays at a
// *level*. It moves to another level when the scale changes, and the incoming gradients move the
// other way. Clipping can also give equal ratios, but only by giving equal norms.
#pragma once

#include "training/clipping.h"

namespace gradwire::training {

class ScaleChanges {
 public:
  /// Beyond this factor, the steps before a change is noticed have done harm.
  static constexpr double kMostFollowed = 4.5;

  /// Takes the scale that the loop has announced for a pass, or 0.
  void note_announced(double loss_scale);
  /// Takes one step per pass. `incoming` is the norm of the gradients that have entered residuals.
  void note_step(const Clipping::Step& step, double incoming);

  /// Returns the new scale over the old one if the level has just changed, and otherwise 0.
  double found() const noexcept { return found_; }
  /// Tells whether this rank's gradients have changed by about that factor.
  bool is_confirmed() const noexcept { return is_confirmed_ != 0; }
  /// Takes the factor that any rank has confirmed, or 0.
  void agree(double factor) noexcept;
  /// Returns the agreed factor once, and otherwise 0.
  double take_agreed() noexcept { return std::exchange(agreed_, 0); }

  void save(History& history) const;
  void load(const History& history);

 private:
  // These describe the last level. Its ratio is 0 if there was none.
  double level_ = 0;
  double level_incoming_ = 0;
  // These describe the latest steps with equal ratios.
  double ratio_ = 0;
  double first_applied_ = 0;
  double steps_ = 0;

  double announced_ = 0;
  double found_ = 0;
  double is_confirmed_ = 0;
  double agreed_ = 0;
};

}  // namespace gradwire::training
