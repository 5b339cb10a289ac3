#include "feedback/spike_guard.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace gradwire::feedback {
namespace {

StateArray copy_unless_zero(const StateArray& array) {
  return !array.is_on_device() && array.is_zero() ? StateArray() : array;
}

}  // namespace

void SpikeGuard::watch(double limit) noexcept {
  limit_ = limit;
  squares_ = 0;
  size_ = 0;
}

void SpikeGuard::before_add(const Feedback& feedback, const Gradient& piece, std::size_t first) {
  if (!limit_ || feedback.elements() == 0) return;
  // Extrapolating finds a spike in its first piece. A few elements would give a noisy estimate.
  const std::size_t seen = std::max(first + size_of(piece), Feedback::kBlockValues);
  const double share = static_cast<double>(seen) / static_cast<double>(feedback.elements());
  note(squared_norm(piece), share, [&feedback] { return copy_of(feedback); });
}

void SpikeGuard::note(double squares, double share, const std::function<Copy()>& copy) {
  if (!limit_) return;
  squares_ += squares;
  size_ = std::max(size_, std::sqrt(squares_ / std::min(share, 1.0)));
  if (before_) return;
  if (size_ <= *limit_ && !std::isnan(squares_)) {
    has_added_before_copy_ = true;
    return;
  }
  before_ = copy();
}

SpikeGuard::Copy SpikeGuard::copy_of(const Feedback& feedback) {
  return {
      .residual = copy_unless_zero(feedback.residual_array()),
      .momentum = copy_unless_zero(feedback.momentum_array()),
  };
}

double SpikeGuard::take_size() noexcept {
  limit_.reset();
  return std::exchange(size_, 0);
}

void SpikeGuard::scale(Feedback& feedback, float factor) const {
  if (!before_) return;
  feedback.writable_residual().combine(factor, 1 - factor, before_->residual);
  if (!feedback.momentum_array().empty())
    feedback.writable_momentum().combine(factor, 1 - factor, before_->momentum);
}

}  // namespace gradwire::feedback
