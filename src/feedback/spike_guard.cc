#include "feedback/spike_guard.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace gradwire::feedback {
namespace {

std::vector<float> copy_unless_zero(std::span<const float> values) {
  if (std::ranges::all_of(values, [](float value) { return value == 0; })) return {};
  return {values.begin(), values.end()};
}

void scale_change(std::span<const float> before, float factor, std::span<float> now) {
  for (std::size_t i = 0; i < now.size(); ++i) {
    const float old = before.empty() ? 0 : before[i];
    now[i] = ((1 - factor) * old) + (factor * now[i]);
  }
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
  squares_ += squared_norm(piece);
  size_ = std::max(size_, std::sqrt(squares_ / std::min(share, 1.0)));
  if (before_) return;
  if (size_ <= *limit_ && !std::isnan(squares_)) {
    has_added_before_copy_ = true;
    return;
  }
  before_ = Copy{
      .residual = copy_unless_zero(feedback.residual()),
      .momentum = copy_unless_zero(feedback.momentum()),
  };
}

double SpikeGuard::take_size() noexcept {
  limit_.reset();
  return std::exchange(size_, 0);
}

void SpikeGuard::scale(Feedback& feedback, float factor) const {
  if (!before_) return;
  scale_change(before_->residual, factor, feedback.writable_residual());
  if (!feedback.momentum().empty())
    scale_change(before_->momentum, factor, feedback.writable_momentum());
}

}  // namespace gradwire::feedback
