// One step of error feedback on a whole f32 gradient.
#pragma once

#include "feedback/feedback.h"

namespace gradwire::testing {

/// The values to send from, or nothing if the gradient is refused.
inline std::optional<std::span<const float>> add_to(feedback::Feedback& state,
                                                    std::span<const float> gradient,
                                                    const feedback::StepOptions& step = {}) {
  if (state.options().kind == feedback::FeedbackKind::none) return gradient;
  if (!state.add(feedback::gradient_of(gradient), 0, step)) return std::nullopt;
  return state.residual();
}

inline Bytes saved(const feedback::Feedback& state) {
  return source_bytes([&state](const ByteSink& sink) { state.save(sink); });
}

}  // namespace gradwire::testing
