// Error feedback for one tensor. The residual holds what has not been sent yet: each step adds its
// gradient, a method compresses the sum, and what receivers decode is subtracted again. DGC also
// keeps a momentum, which it applies before the residual (Lin et al. 2018). An array takes memory
// only from its first use on, and the momentum only while its factor is above zero.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "base/sink.h"
#include "feedback/state_array.h"
#include "feedback/update.h"

namespace gradwire::feedback {

enum class FeedbackKind : std::uint8_t { none = 0, error = 1, dgc = 2 };

struct FeedbackOptions {
  FeedbackKind kind = FeedbackKind::error;
  float decay = 1;  ///< the factor of the residual in each step, 0 to 1
  // The others apply to dgc alone.
  float momentum = 0.9F;  ///< at least 0 and below 1
  /// The momentum is 0 only until an Adjustment brings the optimizer's, so its array is needed.
  bool takes_momentum = false;
  bool nesterov = false;
  float clip_norm = 0;  ///< gradients are scaled to a norm of at most clip_norm * sqrt(world)
  unsigned world = 1;
};

/// Throws invalid_argument and names the option.
void check_options(const FeedbackOptions& options);

/// The norm to which `clip_norm` limits a rank's gradient, or 0.
double clip_limit(const FeedbackOptions& options) noexcept;
/// The factor that brings a gradient of this norm down to the limit of `clip_norm`. It is 1 without
/// a limit, below it, and for a norm that is not finite.
float clip_factor(const FeedbackOptions& options, double norm) noexcept;

// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
struct StepOptions {
  float learning_rate_ratio = 1;             ///< the last step's rate over this one's
  std::optional<double> gradient_norm = {};  ///< for clipping; by default the tensor's own
  /// Steps to take off the momentum's horizon 1 / (1 - m). A gradient keeps its total weight.
  float delay = 0;
};

/// See LossyAdjustment in gradwire/lossy.h.
struct Adjustment {
  bool accumulates = false;
  std::optional<float> momentum = {};
  bool nesterov = false;
};
// NOLINTEND(readability-redundant-member-init)

class Feedback {
 public:
  /// `name` is for messages. Throws invalid_argument for options out of range, and limit for too
  /// many dimensions or elements.
  Feedback(const FeedbackOptions& options, std::string name, std::vector<std::uint64_t> shape);

  /// Adds the gradient of the elements from `first` on; clipping needs all of them at once. Each
  /// block of kBlockValues is checked before it is added. One with a NaN, an infinity or a sum that
  /// overflows is left out, and the result is then false. `maxima`, if not empty, has `lines()`
  /// floats and receives the largest magnitude of each line. `spent`, if not empty, is the memory
  /// of a whole gradient, in which the blocks that are added become zero. Throws invalid_argument
  /// for a range beyond the tensor and for step options that are negative or not finite.
  [[nodiscard]] bool add(const Gradient& gradient, std::size_t first,
                         const StepOptions& step = StepOptions(), std::span<float> maxima = {},
                         std::span<std::uint8_t> spent = {});
  /// Whether `add` would leave no block of a whole gradient out. It changes no value.
  bool can_add(const Gradient& gradient, const StepOptions& step = {});
  static constexpr std::size_t kBlockValues = 16384;

  /// Where a device finds the arrays. It adds the gradient and subtracts what is sent by itself.
  struct Places {
    StateArray::Address residual = 0, momentum = 0;
  };
  Places place_on(const std::shared_ptr<DeviceMemory>& memory);

  /// Subtracts what receivers have decoded. Threads may subtract different ranges at once.
  void subtract(std::size_t first, std::span<const float> decoded);
  /// The same for single elements. `masks` also clears their momentum.
  void subtract(std::span<const std::uint32_t> indices, std::span<const float> decoded, bool masks);

  /// Holds until the next call.
  void adjust(const Adjustment& adjustment) noexcept { adjustment_ = adjustment; }
  /// The factors of a step, before clipping.
  Factors factors(const StepOptions& step = {}) const noexcept;

  // An array that is not in use is empty, and stands for zeros. See StateMemory about forks.
  std::span<const float> residual() const { return view(residual_); }
  std::span<const float> momentum() const { return view(momentum_); }
  /// These are padded with zeros.
  const StateArray& residual_array() const noexcept { return residual_; }
  const StateArray& momentum_array() const noexcept { return momentum_; }
  /// The arrays of this kind, created if necessary, to write finite values to between steps.
  StateArray& writable_residual();
  StateArray& writable_momentum();
  void keep_from_children() noexcept {
    residual_.keep_from_children();
    momentum_.keep_from_children();
  }
  /// Takes the arrays of another state of the same tensor.
  void copy_arrays(const Feedback& from);

  void save(const ByteSink& sink) const;
  /// Throws invalid_argument for another kind or shape, unsupported for another version, truncated
  /// or corrupt. Nothing has changed then.
  void load(ByteSpan bytes);

  const FeedbackOptions& options() const noexcept { return options_; }
  std::size_t elements() const noexcept { return elements_; }
  std::size_t lines() const noexcept { return padded() / kLineValues; }
  std::size_t padded() const noexcept {
    return (elements_ + kGroupValues - 1) / kGroupValues * kGroupValues;
  }

 private:
  bool needs_momentum() const noexcept;
  std::span<const float> view(const StateArray& array) const {
    return array.values().first(array.empty() ? 0 : elements_);
  }
  /// Checks the arguments, and creates or frees the arrays that the step needs.
  Factors prepare(const Gradient& gradient, std::size_t first, const StepOptions& step);
  Arrays arrays(std::span<float> maxima = {}, std::span<std::uint8_t> spent = {});
  bool is_safe(const Gradient& block, std::size_t first, const Factors& factors, float largest);

  FeedbackOptions options_;
  Adjustment adjustment_;
  std::string name_;
  std::vector<std::uint64_t> shape_;
  std::size_t elements_;
  StateArray residual_, momentum_;
  float largest_ = 0;       ///< a bound on the magnitudes in both arrays
  bool is_edited_ = false;  ///< `largest_` may be too low
};

}  // namespace gradwire::feedback
