// The state that one rank keeps for one tensor of a lossy method. Every method takes it through
// the same protocol in each step:
//
//   1. `add` the gradient to the residual, at once or in consecutive pieces.
//   2. Compress the `residual`, perhaps with `select`. encode.h does that for the shared stages.
//   3. Report what receivers will decode, with `note_sent`.
//   4. `commit` once all ranks have the mean, which subtracts what was sent. After a failure,
//      `discard` leaves it in the residual, so that it is sent later.
//
// A method without error feedback skips steps 1 and 3, and compresses the gradient itself.
#pragma once

#include <array>
#include <memory>

#include "feedback/spike_guard.h"
#include "gradwire/lossy.h"
#include "lossy/codec/packed.h"
#include "lossy/coder/memory.h"
#include "lossy/coder/pipeline.h"
#include "lossy/select/joint_top_k.h"

namespace gradwire::lossy {

using feedback::Gradient;

/// This rank's own gradients fill these arrays.
inline constexpr std::array kOwnArrays{LossyArray::residual, LossyArray::momentum};
/// These follow the means, and so all ranks' gradients.
inline constexpr std::array kArraysOfMeans{LossyArray::mean_residual, LossyArray::mean_momentum};
inline constexpr std::array kAllArrays{
    LossyArray::residual,
    LossyArray::momentum,
    LossyArray::mean_residual,
    LossyArray::mean_momentum,
};

// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
struct CoderStep {
  std::uint64_t step = 0;           ///< from 0, the same on all ranks
  std::optional<double> keep = {};  ///< in place of the pipeline's
  feedback::StepOptions feedback = {};
  Link link_bytes_per_s = {};  ///< see write_packed
};
// NOLINTEND(readability-redundant-member-init)

/// A method's own state for one tensor, such as PowerSGD's warm start. It is the same on all ranks,
/// and is committed, discarded and saved together with the error feedback.
class TensorState {  // NOLINT(cppcoreguidelines-special-member-functions): `clone` copies it
 public:
  virtual ~TensorState() = default;
  virtual std::unique_ptr<TensorState> clone() const = 0;
  /// Whether a step awaits `commit` or `discard`.
  virtual bool is_pending() const noexcept = 0;
  virtual void commit() = 0;
  virtual void discard() noexcept = 0;
  virtual Bytes save() const = 0;
  /// The largest size of `save()` in any step; override it if the size varies.
  virtual std::uint64_t saved_bound() const { return save().size(); }
  virtual void load(ByteSpan bytes) = 0;
};

/// Where a coder's elements lie in a tensor whose rows are divided among the ranks of a node.
struct Slice {
  std::uint64_t first = 0;
  std::uint64_t total = 0;  ///< elements of the whole tensor
};

class TensorCoder {
 public:
  /// `rank` of `world` makes random draws differ by rank where they have to.
  TensorCoder(Pipeline pipeline, std::string name, std::vector<std::uint64_t> shape, unsigned rank,
              unsigned world, std::unique_ptr<TensorState> method_state = {});

  /// Adds the gradient of the elements from `first` on. Returns false if the pipeline passes
  /// non-finite gradients on and this is one; the residual is then unchanged. Otherwise such a
  /// gradient throws invalid_argument, and the blocks that are not finite have been left out.
  /// `spent` is as for Feedback::add.
  bool add(Gradient gradient, std::size_t first, const CoderStep& step,
           std::span<std::uint8_t> spent = {});
  std::span<const float> residual() const { return feedback_.residual(); }
  /// Puts the elements that the pipeline selects of `values` into `memory.selected`.
  void select(std::span<const float> values, const CoderStep& step, CoderMemory& memory);

  /// What receivers decode of a range. It is called block by block at `commit`, and may be copied.
  using Decoder = std::function<void(std::size_t offset, std::span<float> block)>;
  /// Threads may note different ranges at once.
  void note_sent(std::size_t first, std::size_t n, Decoder decoder);
  void note_sent(std::size_t first, std::span<const float> decoded);
  /// Returns the copy that it keeps until the step ends, or null without error feedback.
  std::shared_ptr<const Selected> note_sent(std::span<const std::uint32_t> indices,
                                            std::span<const float> decoded);
  /// Notes the values that a range of `mean_residual` or `mean_momentum` has after `commit`.
  void note_next(LossyArray kind, std::size_t first, std::vector<float> values);

  /// In place of steps 1 to 3, for a device that subtracts at once what it sends. Returns the
  /// factors before clipping. After a failure or an overflow, the caller must restore the state.
  feedback::Factors begin_on_device(const CoderStep& step);
  /// Notes that `mean_momentum` and this array change places at `commit`.
  void note_next_momentum(const std::shared_ptr<feedback::StateArray>& next);
  feedback::StateArray& mean_momentum() noexcept { return mean_momentum_; }

  void commit();
  void discard() noexcept;
  /// Discards, and takes the gradient out again. See LossyAdjustment::may_be_undone.
  void undo() noexcept;

  /// Throws invalid_argument and names the first element that is not finite.
  [[noreturn]] void refuse(const Gradient& gradient, std::size_t first) const;

  // The settings of a step.
  /// Holds until the next call.
  void adjust(const LossyAdjustment& adjustment);
  /// The mean is delivered times this factor, which no part of the state depends on.
  float mean_factor() const noexcept { return mean_factor_; }
  void set_mean_factor(float factor) noexcept { mean_factor_ = factor; }
  /// Whether sending an element clears its momentum.
  bool masks() const noexcept;
  /// Whether an exact tensor's sum is rounded to its dtype, as a lossless all-reduce does.
  bool rounds_sum() const noexcept { return rounds_sum_; }
  void set_rounds_sum(bool rounds) noexcept { rounds_sum_ = rounds; }
  /// Whether the tensor is sent losslessly in all steps, or in this one.
  bool is_exact() const noexcept { return pipeline_.is_dense(shape_); }
  bool is_dense(std::uint64_t step) const noexcept {
    return pipeline_.is_dense_step(step) || is_exact();
  }
  /// The elements that a step should send.
  std::size_t asked(const CoderStep& step) const noexcept;
  /// An estimate of the steps that a gradient waits in the residual; the same on all ranks.
  double delay(const CoderStep& step) const noexcept;
  /// The factor by which `clip` scales a whole gradient that is sent losslessly.
  float clip_factor(const Gradient& gradient, const CoderStep& step) const;
  /// Those of DGC's momentum on the mean of a tensor that is sent losslessly.
  feedback::Factors mean_factors() const noexcept {
    const bool is_dgc = pipeline_.feedback.kind == feedback::FeedbackKind::dgc;
    return is_dgc ? feedback_.factors() : feedback::Factors();
  }
  /// For the draws of a step: shared by ranks, or this rank's own.
  std::uint64_t seed_of(std::uint64_t step, bool shared) const noexcept;
  /// Takes over another pipeline's selection and value coding, between steps. The state stays.
  void set_stages(const Pipeline& from);

  // A slice of a tensor selects with the other slices, between steps 1 and 2.
  const Slice& slice() const noexcept { return slice_; }
  void set_slice(const Slice& slice) noexcept { slice_ = slice; }
  JointTopK begin_joint_selection(const CoderStep& step) const;
  void end_joint_selection(Indices selection) noexcept;

  // The state between steps.
  void save(const ByteSink& sink) const;
  Bytes save() const;
  /// Throws as Feedback::load does, changing nothing.
  void load(ByteSpan bytes);
  /// Returns a coder for the same tensor, without residuals.
  TensorCoder empty_copy() const;
  void copy_state(const TensorCoder& from);
  /// It is empty while it is not in use, and may be padded with zeros.
  const feedback::StateArray& state_array(LossyArray kind) const noexcept;
  /// Creates it, unless the method has no such array.
  feedback::StateArray& writable_state_array(LossyArray kind);
  /// The same without the padding. See LossyState.
  std::span<const float> array(LossyArray kind) const {
    return unpadded(state_array(kind).values());
  }
  std::span<float> writable_array(LossyArray kind) {
    return unpadded(writable_state_array(kind).values());
  }
  /// See StateMemory.
  void keep_from_children() noexcept;

  const std::string& name() const noexcept { return name_; }
  std::span<const std::uint64_t> shape() const noexcept { return shape_; }
  std::size_t elements() const noexcept { return feedback_.elements(); }
  const Pipeline& pipeline() const noexcept { return pipeline_; }
  bool has_feedback() const noexcept {
    return feedback_.options().kind != feedback::FeedbackKind::none;
  }
  feedback::Feedback& feedback() noexcept { return feedback_; }
  feedback::SpikeGuard& spike_guard() noexcept { return spike_guard_; }
  TensorState* method_state() noexcept { return method_state_.get(); }

 private:
  using Change = std::function<void(TensorCoder&)>;

  template <typename Float>
  std::span<Float> unpadded(std::span<Float> values) const noexcept {
    return values.first(std::min(values.size(), elements()));
  }
  void defer(Change change);
  feedback::StepOptions options_of(const CoderStep& step) const noexcept;
  std::size_t asked_of_whole(const CoderStep& step) const noexcept;

  Pipeline pipeline_;
  std::string name_;
  std::vector<std::uint64_t> shape_;
  unsigned rank_, world_;
  std::uint64_t name_hash_;
  feedback::Feedback feedback_;
  feedback::SpikeGuard spike_guard_;
  Slice slice_;
  float mean_factor_ = 1;
  bool rounds_sum_ = false;
  SidcoState sidco_;
  feedback::StateArray mean_momentum_, mean_residual_;  ///< empty until they are used
  std::unique_ptr<TensorState> method_state_;

  // These last for one step.
  std::vector<float, UninitialisedAllocator<float>> line_maxima_;
  std::optional<std::size_t> asked_;  ///< if the other slices or the selector have decided it
  Indices jointly_selected_;
  std::vector<Change> pending_;
  std::optional<SidcoState> sidco_before_;             ///< if the step may be undone
  std::optional<feedback::Feedback> feedback_before_;  ///< if it has also changed the residual
};

}  // namespace gradwire::lossy
