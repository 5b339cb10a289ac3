// All that a GradientAverager keeps from step to step: the method's state, what is known of each
// parameter's optimizer, and the warnings. It never calls MPI.
#pragma once

#include "gradwire/nodes.h"
#include "mpi/averager/momentum.h"
#include "mpi/averager/reducer.h"
#include "mpi/averager/saved_averager.h"

namespace gradwire::mpi {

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

  const Layout& layout() const noexcept { return layout_; }
  Reducer& reducer() noexcept { return reducer_; }
  Advice& advice() noexcept { return advice_; }
  void set_optimizer(const OptimizerSettings& settings, std::optional<std::size_t> parameter);
  SgdSettings sgd(std::size_t parameter) const;
  AdamSettings adam(std::size_t parameter) const;
  /// Tells whether the results are the same for any order of the buckets.
  bool allows_any_order() const;

  void begin_step();
  /// Returns whether the weights are to be averaged after this step.
  bool commit_step(const std::vector<bool>& is_used);
  void discard_step();

  /// A checkpoint that has been read, but has not yet replaced the state.
  struct Loaded {
    std::unique_ptr<LossyMeans> lossy;
    std::vector<bool> had_momentum;

    /// Returns what all ranks must share.
    std::string describe() const;
  };
  Bytes save() const;
  Loaded read(ByteSpan bytes, const std::optional<LocalGroup>& group) const;
  void resume(Loaded loaded);

 private:
  SavedAverager saved_head() const;
  void warn_of_method();

  Advice advice_;
  training::TrainingSpec spec_;
  Layout layout_;
  Reducer reducer_;
  std::vector<Momentum> momenta_;
  std::vector<std::uint32_t> group_nodes_;  ///< A new lossy state groups the ranks like this.
};

}  // namespace gradwire::mpi
