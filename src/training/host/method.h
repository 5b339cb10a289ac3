// All that a GradientAverager keeps from step to step: the method's state, what is known of each
// parameter's optimizer, and the warnings.
#pragma once

#include "base/sink.h"
#include "gradwire/nodes.h"
#include "methods/loading.h"
#include "training/host/optimizers.h"
#include "training/host/resharding.h"

namespace gradwire::training::host {

/// A checkpoint that has been read, but does not yet replace the state.
struct LoadedState {
  /// Returns what all ranks must share.
  std::string describe() const;

  std::uint64_t steps = 0;
  std::unique_ptr<LossyMeans> lossy;  ///< It is null under a lossless spec.
  std::string warning = {};           // NOLINT(*-redundant-member-init): it is shown on resuming
  /// `lossy` gets these only on resuming, when the memory of the old residuals is free.
  lossy::PendingTensors pending = {};       // NOLINT(*-redundant-member-init)
  std::shared_ptr<const void> source = {};  // NOLINT(*-redundant-member-init): it has their bytes
};

class TrainingMethod {
 public:
  /// `may_slice`: a node's ranks may divide a very large tensor; see LocalGroup.
  TrainingMethod(std::string_view spec, std::vector<ParameterInfo> parameters,
                 bool may_slice = true);
  ~TrainingMethod() = default;
  TrainingMethod(const TrainingMethod&) = delete;
  TrainingMethod& operator=(const TrainingMethod&) = delete;
  TrainingMethod(TrainingMethod&&) = delete;
  TrainingMethod& operator=(TrainingMethod&&) = delete;

  /// Returns what all ranks must share.
  std::string describe() const;
  /// Creates the state of a lossy method, once the ranks' nodes are known.
  void locate(unsigned rank, const std::vector<std::uint32_t>& nodes);

  bool is_lossy() const noexcept { return spec_.is_lossy; }
  const Layout& layout() const noexcept { return layout_; }
  const TrainingSpec& spec() const noexcept { return spec_; }
  /// It is null unless the spec is lossy.
  LossyMeans* lossy() const noexcept { return lossy_.get(); }
  Advice& advice() noexcept { return advice_; }
  /// Returns the number of successful steps, including those before a checkpoint.
  std::uint64_t steps() const noexcept { return steps_; }
  /// Tells whether the method itself may have made the ranks' weights differ.
  bool may_have_drifted() const;
  /// Tells whether the results are the same for any order of the buckets.
  bool allows_any_order() const;

  // See GradientAverager.
  void set_optimizer(const OptimizerSettings& settings, std::optional<std::size_t> parameter);
  SgdSettings sgd(std::size_t parameter);
  AdamSettings adam(std::size_t parameter);
  void set_loss_scale(std::optional<double> scale);
  void watch(std::span<const std::size_t> held);
  bool is_awaited(std::size_t parameter) const;
  void note_left(std::span<const SeenGradient> gradients);
  void note_applied(std::span<const SeenGradient> gradients);
  void discard();

  /// Returns what a rank that has joined needs in place of those calls, under a lossy spec.
  Bytes journal(bool with_settings);
  void follow(ByteSpan journal);

  /// Returns why the step must fail, if it must. An active rank passes a place for its journal.
  std::optional<Error> begin_step(Bytes* journal);
  /// Commits a step whose exchanges have succeeded, or takes it back and returns why.
  std::optional<Error> commit(std::uint32_t findings, const std::vector<bool>& is_used,
                              std::span<std::uint8_t> buffer);
  void fail_step();
  /// Tells whether the weights are to be averaged after that step.
  bool is_resync_due() const;

  void save(std::span<const SeenGradient> left, const ByteSink& sink) const;
  LoadedState read(ByteSpan bytes, const std::optional<LocalGroup>& group);
  /// Reads this rank's share of another job's states.
  LoadedState read(const SavedJob& job, unsigned rank, const std::vector<std::uint32_t>& nodes);
  /// The same under a lossy spec, for the tensors that both jobs train. It returns nothing for the
  /// states of another spec. The caller vouches that they are of one run.
  std::optional<LoadedState> read_what_fits(const SavedJob& job, unsigned rank,
                                            const std::vector<std::uint32_t>& nodes);
  /// Returns a state without residuals, in which the method starts from its beginning.
  LoadedState afresh(std::uint64_t steps);
  void resume(LoadedState loaded);

 private:
  SavedAverager saved_head() const;
  /// Leaves the tensors pending. `state` is that of `saved`.
  LoadedState begin_reading(const SavedAverager& saved, lossy::SavedState state);

  bool may_slice_;
  Advice advice_;
  TrainingSpec spec_;
  Layout layout_;
  std::unique_ptr<LossyMeans> lossy_;
  Optimizers optimizers_;
  std::uint64_t steps_ = 0;
  std::optional<double> loss_scale_;
  /// The loop has changed the weights without the settings that the method needs.
  bool is_stopped_ = false;
  LocalGroup group_;  ///< A new lossy state groups the ranks like this.
};

}  // namespace gradwire::training::host
