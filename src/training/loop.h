// Follows a training loop under a lossy method, so that error feedback loses and invents no
// gradient. A front end reports what it sees as numbers, and this class acts on the method's state.
//
// A backward pass counts unless its optimizer is seen to step without it. If a loop clears a
// gradient while the weights stay unchanged, that step is still to come. The pass is then set
// aside, and it returns if the gradient that the optimizer gets includes its mean (see sums.h).
// Such a loop sums its gradients elsewhere, so its passes are no longer set aside.
//
// Each tensor has one record:
//
//   Event                           Change
//   An optimizer is bound or steps  held
//   Its bucket begins               pending
//   The pass ends                   not void; nonzero if its mean is
//   ... with an overflow            void, and the state is restored
//   ... and no rank has used it     void, unless it accumulates; the method undoes the pass itself
//   ... with an error               not pending, and the state is restored
//   A step begins without it        passed over
//   A step begins with it           stepping; the use is applied, or cancelled for zeros
//   That step ends                  neither stepping nor pending
//   A pass finds it pending         the use is carried or overflowed if the gradient is still
//                                   there, else moved if weights have changed, else cancelled if it
//                                   was passed over, else cleared
//
// When the next pass begins, the ranks agree on each use and act on it. Unless the tensor is held,
// a use below `applied` counts as that. A void pass is never taken back.
//
//   Use                  Its passes      Passes set aside    Afterwards
//   cancelled            are taken back  are dropped         void, not pending, not cleared
//   cleared              are set aside   stay                void, cleared
//   ... sums elsewhere   count           stay                cleared, and it accumulates
//   moved                count           return              not pending, not cleared
//   applied              count           return if the step  not pending, not cleared
//                                        has included them
//   carried, overflowed  count           stay                It accumulates.
//
// A tensor that does not accumulate has ended a step, of which OutcomeCheck and Stalls are told.
#pragma once

#include <mutex>

#include "training/backup.h"
#include "training/momenta.h"
#include "training/outcome.h"
#include "training/scale_changes.h"
#include "training/settlement.h"
#include "training/stalls.h"
#include "training/sums.h"

namespace gradwire::training {

/// What has become of a mean. Where ranks or shards differ, the largest value holds.
enum class Use : std::uint8_t {
  unknown,
  cancelled,  ///< The optimizer has stepped without a gradient, or with zeros.
  cleared,    ///< It has not stepped, and the gradient is gone.
  moved,      ///< The gradient is gone, and something else has changed the weights.
  applied,
  carried,     ///< The next pass accumulates onto it.
  overflowed,  ///< The same, and it is not finite.
};

/// What a front end finds of a pending tensor before a backward pass.
struct Sight {
  std::size_t tensor = 0;
  std::optional<double> size;  ///< This is any norm of its gradient, if it has one.
  bool has_moved = false;      ///< Its weights have changed since the last pass.
  /// They have changed without a step. The pass has served a purpose, but does not count.
  bool is_probe = false;
};

/// What a rank has found in a pass. The ranks combine each field by its maximum.
struct Findings {
  bool has_spike = false;           ///< A gradient or a mean was far larger than usual.
  bool has_incoming_spike = false;  ///< A gradient was.
  // See ScaleChanges.
  double scale_change = 0;
  bool confirms_scale = false;
};

/// The tensors that accumulate, and for each whether an earlier pass of the step has overflowed.
using Accumulating = std::map<std::size_t, bool>;

// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
struct LoopOptions {
  bool has_state = true;  ///< The method has residuals.
  std::uint64_t trained_elements = 0;
  CheapCopies cheap_copies = {};
};

struct PassEnd {
  bool has_failed = false;
  bool overflows = false;  ///< This holds for any rank.
  Numbers unused = {};     ///< No rank has used these.
  /// This rank's gradients and means of these are not the same elements.
  Numbers partial = {};
  std::optional<double> keep = {};  ///< It is that of LossyStep.
  /// These replace the state's own, where a rank knows those of some tensors only.
  std::optional<std::vector<LossyDelay>> delays = {};
};
// NOLINTEND(readability-redundant-member-init)

/// Any thread may call it. No lock is held during a collective.
class Loop {
 public:
  /// The state must outlive it. All ranks list the tensors in the same order.
  Loop(LossyState& state, std::vector<LossyTensor> tensors, const LoopOptions& options);
  ~Loop() = default;
  Loop(const Loop&) = delete;
  Loop& operator=(const Loop&) = delete;
  Loop(Loop&&) = delete;
  Loop& operator=(Loop&&) = delete;

  bool has_state() const noexcept { return options_.has_state; }

  // --- what the front end knows -----------------------------------------------------------------

  /// Takes all of that from a loop with the same tensors and another state.
  void inherit(const Loop& other);
  /// From now on, the front end reports its sights before each pass.
  void watch();
  bool is_watched() const;
  /// Other groups of ranks have copies of these, so their state must not follow this group's norms.
  void set_replicated(const Numbers& tensors);
  /// The steps of these tensors' optimizer are seen.
  void hold(const Numbers& tensors);
  /// The same for an optimizer that has yet to step; see Momenta::bind.
  void bind(const Numbers& tensors, const Optimizer& optimizer);
  /// See Momenta. It returns the tensors whose momentum the method has taken over.
  Numbers hand_over(const Numbers& tensors, const Optimizer& optimizer);
  std::map<std::size_t, std::pair<double, bool>> overrides() const;
  void set_overrides(const std::map<std::size_t, std::pair<double, bool>>& overrides);
  Numbers under_adam() const;
  bool needs_method(std::size_t t, bool has_saved_momentum) const;

  // --- between passes ---------------------------------------------------------------------------

  /// The means of these have reached no optimizer yet.
  Numbers pending() const;
  bool is_pending(std::size_t t) const;
  /// Returns the tensors whose means the loop has newly cleared. Pass their samples on.
  Numbers look(const std::vector<Sight>& sights);
  void note_cleared(std::size_t t, std::span<const float> sample);
  /// Tells whether an optimizer that is not seen has changed the weights.
  bool has_unseen_optimizer() const;

  /// An optimizer's step begins with gradients for `given`, and without any for `missing`.
  /// Returns the given ones that are pending. Pass their norms to `note_applied`.
  Numbers begin_step(const Numbers& given, const Numbers& missing);
  /// Returns those of the tensors whose means were cleared before. Pass their samples on.
  Numbers cleared(const Numbers& tensors) const;
  /// For the pending ones, these return the factors of the means that the step must divide by, and
  /// the delays that it must compensate. They leave out factors of 1 and delays of 0.
  Norms mean_factors(const Numbers& tensors) const;
  Norms delays(const Numbers& tensors, const Optimizer& optimizer);
  /// Tells whether an optimizer is applying a mean right now.
  bool is_stepping() const;
  void end_step();

  // A device's numbers may arrive as late as the next pass, in this order.
  void note_measured(const Norms& norms);
  void note_sums(const std::vector<Sums::Sample>& samples);
  void note_applied(const Norms& norms);

  /// Takes back the passes since these tensors' last step, for a loop that says so.
  void discard(const Numbers& tensors);

  // --- a backward pass --------------------------------------------------------------------------

  /// Acts on what the loop has done since the last pass. Without `maximum` the ranks cannot compare
  /// notes, and all passes count. `views_differ`: each rank has another part of the means, or some
  /// have run out of data and see no loop. The ranks then compare notes in every pass.
  Accumulating settle(const Maximum& maximum, bool views_differ, bool is_scaled);
  /// It follows `settle`, and is a collective after a spike. With `may_overflow`, a gradient that
  /// is not finite skips the step. `loss_scale` is 0 if the loop has announced none.
  void begin_pass(const Accumulating& accumulating, bool may_overflow, double loss_scale,
                  const Maximum& maximum);
  /// Call it before the method gets these tensors. This rank has not used the `idle` ones.
  void begin_bucket(const Numbers& tensors, const Numbers& idle);
  /// Takes the norms of the means that this rank has. They are scaled and stored in `dtype`.
  void end_bucket(const Numbers& tensors, const Norms& means, DType dtype);

  /// These serve ranks that all have the whole means, and so the same norms.
  Findings findings() const;
  /// Returns why the pass must fail, alike on all ranks, or else nothing.
  std::string agree(const Findings& of_all_ranks);
  /// These serve any ranks, which combine the numbers by their maximum. With `compares_runs`, ranks
  /// that have resumed from different runs fail.
  std::vector<std::int64_t> vote(bool compares_runs) const;
  std::string take_vote(const std::vector<std::int64_t>& joined);

  /// Ends the method's step. Returns the tensors whose gradients the front end should measure.
  Numbers end_pass(const PassEnd& end);

  std::optional<Outcome> outcome() const;
  std::vector<std::string> take_warnings();

  // --- checkpoints ------------------------------------------------------------------------------

  /// Changes the state as the next pass would, as far as this rank can tell, for a checkpoint.
  /// `sights` is empty if the loop is not watched.
  std::unique_ptr<Settlement> settle_for_now(const std::vector<Sight>& sights, bool holds_shards,
                                             unsigned world);
  History history() const;
  /// Forgets all pending passes. Call it once the state has been loaded.
  void load(const History& history);
  /// Makes ranks that have loaded different histories decide alike.
  void align(const Maximum& maximum);
  /// Frees the copies of the state.
  void close();

 private:
  using Lock = std::unique_lock<std::mutex>;
  using Uses = std::vector<Use>;

  struct Record {
    bool is_held = false;
    bool is_replicated = false;
    bool is_pending = false;
    bool is_void = false;     ///< Its pending passes have left nothing in the state.
    bool is_nonzero = false;  ///< Its pending mean is large enough to tell from zeros.
    bool is_cleared = false;  ///< The loop has cleared its gradient before the step.
    unsigned streak = 0;      ///< So many passes were taken back since one has counted.
    /// This adds up the agreed norms of the means of a step that has not ended.
    std::optional<double> step_norm = {};  // NOLINT(readability-redundant-member-init)
    bool would_lose = false;  ///< Discarding that step clears a residual, for lack of a copy.
    // These last until the next pass begins.
    Use use = Use::unknown;
    bool is_passed_over = false;
    bool is_stepping = false;
    // These describe the running pass.
    bool is_in_pass = false;
    bool accumulates = false;
    bool had_overflow = false;
    double norm = 0;  ///< It is 0 for a mean that could look like zeros.
  };

  static Maximum unlocked(const Maximum& maximum, Lock& lock);
  Numbers where(bool Record::* flag) const;
  Uses uses_after(const std::vector<Sight>& sights) const;
  Use judged(std::size_t t, Use use, bool may_take_back) const;
  bool takes_back(std::size_t t, Use use) const;
  bool includes_cleared(Inclusion inclusion) const;
  bool act_on(std::size_t t, Use use, bool has_added);
  void take_back(std::size_t t, bool sets_aside);
  void end_steps(const Uses& discarded, const Flags& accumulates);
  void judge_step(Stalls& judge, const Numbers& ended, const Uses& discarded);
  std::optional<Trial> trial_of(std::size_t t) const;
  void cut(std::size_t t, double cut);
  void follow_scale(double factor);
  Findings own_findings() const;
  std::string take_findings(const Findings& findings);
  void fail_pass();
  void commit_pass(const PassEnd& end);
  History history_without(const Flags& is_discarded, const Stalls& stalls) const;

  mutable std::mutex mutex_;
  Tensors tensors_;
  LoopOptions options_;
  Advice advice_;
  std::vector<Record> records_;
  Momenta momenta_;
  Backup backup_;
  Spikes spikes_;
  Clipping clipping_;
  Stalls stalls_;
  ScaleChanges scale_changes_;
  Sums sums_;
  OutcomeCheck check_;

  bool is_watched_ = false;
  bool has_optimizer_ = false;
  bool has_adam_ = false;
  bool sums_elsewhere_ = false;
  bool has_uncut_spike_ = false;
  std::uint64_t trace_ = 0;
  /// This tells whether the steps since the last pass have included cleared means.
  Inclusion inclusion_ = Inclusion::unknown;
  bool has_noted_scale_ = false;  ///< ScaleChanges has seen a step since the last pass.
  // These describe the last pass, and are the same on all ranks.
  bool may_overflow_ = false;
  double loss_scale_ = 0;
  bool has_incoming_spike_ = false;
  bool has_overflowed_ = false;
};

}  // namespace gradwire::training
