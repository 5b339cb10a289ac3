// What is behind a GradientAverager: it runs the steps and the other collectives.
#pragma once

#include "gradwire/detail/averager.h"
#include "mpi/averager/step_thread.h"
#include "mpi/checkpoint/run.h"
#include "mpi/control/siblings.h"

namespace gradwire::mpi {

/// See GradientAverager for the functions that it shares with that.
class GradientAverager::State {
 public:
  State(MPI_Comm comm, std::string_view spec, std::vector<ParameterInfo> parameters);
  ~State();
  State(const State&) = delete;
  State& operator=(const State&) = delete;
  State(State&&) = delete;
  State& operator=(State&&) = delete;

  training::host::TrainingMethod& method() const noexcept { return *method_; }
  const training::host::Layout& layout() const noexcept { return method_->layout(); }
  training::host::Replicas& replicas() noexcept { return replicas_; }
  /// Returns the ranks for a collective call, and throws if none can be made now.
  Membership& ranks(const char* call);
  std::shared_ptr<void> own_buffer();
  const AveragerStats& stats() const noexcept { return stats_; }
  unsigned rank() const noexcept { return ranks_.rank(); }
  bool is_used(std::size_t parameter) const { return is_used_[parameter]; }
  bool needs_resync() const noexcept { return needs_resync_; }
  void check_between_steps(const char* call) const;

  void begin(FlatBuffer gradients, std::optional<std::uint64_t> samples, bool overlaps);
  void ready(std::size_t parameter, bool is_used);
  void finish(std::optional<std::string_view> failure);
  void average(FlatBuffer gradients, std::optional<std::uint64_t> samples);
  void resync(std::span<std::uint8_t> weights);
  static std::vector<std::optional<int>> join_all(std::span<const Joiner> joiners);
  /// `read` returns this rank's state.
  void load(const char* call, const std::function<training::host::LoadedState()>& read);
  void load(const char* call, const training::host::SavedJob& job);
  RunRecord& record() noexcept { return record_; }
  RunMember member() {
    return {.name = {}, .method = method_.get(), .record = &record_, .left = {}};
  }
  /// Throws unless these objects can share a checkpoint.
  static std::vector<RunMember> members_of(const std::vector<detail::RunObject>& objects,
                                           const char* call);
  void forget_resync() noexcept { needs_resync_ = false; }

 private:
  /// Returns the layout once the ranks have compared their arguments.
  const training::host::Layout& meet();
  const std::vector<std::uint32_t>& nodes() const {
    return ranks_.channel().communicator().nodes();
  }
  void start_thread();
  void make_step(std::optional<std::uint64_t> samples, ByteSpan journal);
  void run_to_end();
  void count(const ExchangeStats& sent);
  static void follow_all(std::span<const Joiner> joiners, std::vector<bool>& has_followed);
  bool follow_next(std::span<std::uint8_t> gradients, std::span<const RunMember> joined);
  std::optional<int> end_join(bool has_followed);
  void follow(const Membership::Briefing& briefing, std::span<std::uint8_t> gradients,
              std::span<const RunMember> joined);
  void follow_step(ByteSpan details, std::span<std::uint8_t> gradients);

  std::optional<Error> refusal_;  ///< The arguments have made no method.
  std::unique_ptr<training::host::TrainingMethod> method_;
  Membership ranks_;
  RunRecord record_;
  training::host::Replicas replicas_;
  Sibling sibling_;
  Reducer reducer_;
  std::shared_ptr<void> buffer_;
  std::uint64_t plain_bytes_ = 0;   ///< A step would send these without compression.
  std::vector<std::size_t> order_;  ///< The next step exchanges the buckets in this order.
  std::vector<bool> is_used_;
  bool has_several_nodes_ = false;
  bool needs_resync_ = false;
  AveragerStats stats_;
  std::span<std::uint8_t> gradients_;
  std::unique_ptr<Step> step_;
  std::unique_ptr<StepThread> thread_;
};

}  // namespace gradwire::mpi
