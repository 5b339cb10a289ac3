// The stages that lossy methods share: error feedback, then selection, then value coding. A method
// describes itself by filling in a Pipeline, and a TensorCoder runs it for one tensor.
#pragma once

#include <algorithm>
#include <functional>
#include <optional>

#include "feedback/feedback.h"
#include "lossy/codec/code_values.h"
#include "lossy/select/select.h"

namespace gradwire::lossy {

struct SelectRequest {
  std::span<const float> values;  ///< gradient plus residual, all finite
  std::size_t count = 0;          ///< elements that `keep` asks for in this step
  std::uint64_t seed = 0;         ///< depends on the tensor's name, the step and the rank
  SidcoState* sidco = nullptr;
  SelectScratch* scratch = nullptr;
  /// Starts empty. May be filled with one value per index, to be sent in place of the element.
  std::vector<float>* rescaled = nullptr;
  std::span<const std::uint64_t> shape;  ///< of the tensor, in memory order
  std::span<const float> line_maxima;    ///< see SelectOptions
};

/// Replaces `indices` with those of the elements to send, in strictly ascending order.
using SelectFunction = std::function<void(const SelectRequest&, Indices& indices)>;

/// One of the selectors of lossy/select, as a SelectFunction.
struct BuiltinSelector {
  SelectOptions options;  // NOLINT(*-non-private-member-variables-in-classes)

  SelectOptions options_for(const SelectRequest& request) const {
    SelectOptions step = options;
    step.count = request.count;
    step.seed = request.seed;
    step.line_maxima = request.line_maxima;
    return step;
  }
  void operator()(const SelectRequest& request, Indices& indices) const {
    select(request.values, options_for(request), *request.sidco, *request.scratch, indices);
  }
};

/// What happens to a gradient with a NaN or an infinity.
enum class NonFinite : std::uint8_t {
  refuse,  ///< an error on all ranks
  pass,    ///< the tensor is sent losslessly in this step; its residual is unchanged
};

/// What to do about the delay that error feedback adds to that of momentum.
enum class OnDelay : std::uint8_t { compensate, warn, ignore };

/// The most elements of a range that is coded on its own, which then stays in the L2 cache.
inline constexpr std::uint64_t kRangeElements = 65536;

/// Every TensorCoder has its own copy, so the tensors of a bucket may differ.
struct Pipeline {
  feedback::FeedbackOptions feedback{.kind = feedback::FeedbackKind::none};
  bool masks_momentum = true;  ///< the momentum of the elements that are sent is cleared
  OnDelay on_delay = OnDelay::ignore;
  double delay = 0;  ///< in steps, of a method without `keep`

  SelectFunction select;         ///< empty: every element is sent
  std::optional<double> keep;    ///< fraction to select after the warm-up; none: `select` decides
  std::vector<double> schedule;  ///< fractions for equal parts of the warm-up
  double max_scheduled = 1;      ///< limits those fractions
  std::uint64_t warmup = 0;      ///< steps
  std::uint64_t min_count = 0;   ///< fewest elements to select
  bool drawn = false;   ///< `select` is random-k with a seed that ranks share; no indices are sent
  bool scaled = false;  ///< selected values are multiplied by n / k

  ValueCoding values;

  bool majority = false;         ///< aggregate by a majority vote of signs, not by the mean
  bool random_ties = false;      ///< zeros and tied votes get a random sign
  bool server_feedback = false;  ///< two-shot: owners apply error feedback to the means
  std::size_t rotation = 0;      ///< two-shot: values per Hadamard block; 0: no rotation

  // What is sent losslessly.
  std::uint64_t start = 0;        ///< steps before this one
  std::uint64_t dense_below = 0;  ///< tensors with fewer elements
  bool dense_vectors = false;     ///< tensors with fewer than two dimensions
  NonFinite non_finite = NonFinite::refuse;
  bool has_nan_option = false;  ///< so that an error may suggest it

  std::string_view caveat;  ///< a literal: what the method needs of the optimizer

  bool has_feedback() const noexcept { return feedback.kind != feedback::FeedbackKind::none; }
  bool selects_exactly() const noexcept {
    const auto* const builtin = select.target<BuiltinSelector>();
    return builtin != nullptr && builtin->options.selector == Selector::top_k;
  }
  bool clips() const noexcept { return feedback.clip_norm > 0; }
  /// Whether a gradient can be added to the residual piece by piece, and is not needed afterwards.
  bool adds_in_pieces() const noexcept {
    return has_feedback() && non_finite == NonFinite::refuse && !clips();
  }
  /// Whether ranges of a tensor that begin at the quantizer's buckets are coded as the whole is.
  bool codes_in_ranges() const noexcept {
    const auto* options = std::get_if<QuantiseOptions>(&values);
    if (select || random_ties || options == nullptr || non_finite == NonFinite::pass) return false;
    const bool has_no_scale =
        options->kind == QuantiserKind::bf16 || options->kind == QuantiserKind::natural;
    return has_no_scale || (options->kind != QuantiserKind::f16 && options->bucket_values > 0 &&
                            options->bucket_values <= kRangeElements);
  }
  double keep_at(std::uint64_t step) const noexcept {
    const std::uint64_t after = step - std::min(step, start);
    if (after >= warmup || schedule.empty()) return keep.value_or(1);
    const double scheduled = schedule[after * schedule.size() / warmup];
    return std::max(std::min(scheduled, max_scheduled), keep.value_or(1));
  }
  std::size_t count_for(double fraction, std::size_t n) const {
    return std::max(count_for_keep(fraction, n), std::min<std::size_t>(min_count, n));
  }
  bool is_dense_step(std::uint64_t step) const noexcept { return step < start; }
  bool is_dense(std::span<const std::uint64_t> shape) const noexcept {
    std::uint64_t n = 1;
    for (const std::uint64_t dim : shape) n *= dim;
    return n < dense_below || (dense_vectors && shape.size() < 2) || n == 0;
  }
};

}  // namespace gradwire::lossy
