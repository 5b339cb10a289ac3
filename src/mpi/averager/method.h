// All that a GradientAverager keeps from step to step: the method's state, what is known of each
// parameter's optimizer, and the warnings. It never calls MPI.
#pragma once

#include "gradwire/nodes.h"
#include "mpi/averager/journal.h"
#include "mpi/averager/optimizers.h"
#include "mpi/averager/resharding.h"
#include "mpi/averager/step.h"

namespace gradwire::mpi {

/// A checkpoint that has been read, but does not yet replace the state.
struct LoadedState {
  /// Returns what all ranks must share.
  std::string describe() const;

  std::uint64_t steps = 0;
  std::unique_ptr<LossyMeans> lossy;  ///< It is null under a lossless spec.
};

class TrainingMethod {
 public:
  TrainingMethod(std::string_view spec, std::vector<ParameterInfo> parameters);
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
  Reducer& reducer() noexcept { return reducer_; }
  training::Advice& advice() noexcept { return advice_; }
  Journal& journal() noexcept { return journal_; }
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
  void note_applied(std::vector<Observer::Applied> gradients);
  void discard();
  /// Takes another rank's journal in place of those calls. See Journal::replay.
  void replay(ByteSpan journal, std::span<std::uint8_t> means);
  std::vector<std::string> take_warnings();

  /// Returns why the step must fail, if it must.
  std::optional<Error> begin_step();
  /// Commits a step that is done, or takes it back and returns its error.
  std::optional<Error> end_step(const Step& step, std::span<std::uint8_t> buffer);
  /// Tells whether the weights are to be averaged after that step.
  bool is_resync_due() const;

  Bytes save(std::span<const SeenGradient> left) const;
  LoadedState read(ByteSpan bytes, const std::optional<LocalGroup>& group) const;
  /// Reads this rank's share of another job's states.
  LoadedState read(const SavedJob& job, unsigned rank,
                   const std::vector<std::uint32_t>& nodes) const;
  void resume(LoadedState loaded);

 private:
  SavedAverager saved_head() const;

  training::Advice advice_;
  training::TrainingSpec spec_;
  Layout layout_;
  Reducer reducer_;
  Optimizers optimizers_;
  Journal journal_;
  std::uint64_t steps_ = 0;
  std::optional<double> loss_scale_;
  /// The loop has changed the weights without the settings that the method needs.
  bool is_stopped_ = false;
  std::vector<std::uint32_t> group_nodes_;  ///< A new lossy state groups the ranks like this.
};

}  // namespace gradwire::mpi
