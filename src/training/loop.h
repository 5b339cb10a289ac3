// Follows a training loop under a lossy method, so that error feedback loses and invents no
// gradient. A front end reports the loop's events, and answers through a Probe what this class asks
// about the gradients. This class then acts on the method's state.
//
// A held tensor's pass counts only if an optimizer steps with it, whatever becomes of the weights.
// If a loop clears a gradient, that step may still come. The pass is then set aside, and it returns
// if the gradient that the optimizer gets includes its mean (see sums.h). Such a loop sums its
// gradients elsewhere, so its passes are no longer set aside.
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
//                                   there, else applied after an unreported step, else cancelled if
//                                   it was passed over, else cleared
//
// When the next pass begins, the ranks agree on each use and act on it. Unless the tensor is held,
// a use below `applied` counts as that. A void pass is never taken back.
//
//   Use                  Its passes      Passes set aside    Afterwards
//   cancelled            are taken back  are dropped         void, not pending, not cleared
//   cleared              are set aside   stay                void, cleared
//   ... sums elsewhere   count           stay                cleared, and it accumulates
//   applied              count           return if the step  not pending, not cleared
//                                        has included them
//   carried, overflowed  count           stay                It accumulates.
//
// A tensor that does not accumulate has ended a step, of which OutcomeCheck and Stalls are told.
#pragma once

#include <atomic>
#include <mutex>

#include "training/backup.h"
#include "training/journal.h"
#include "training/outcome.h"
#include "training/pass.h"
#include "training/scale_changes.h"
#include "training/settlement.h"
#include "training/stalls.h"
#include "training/vote.h"

namespace gradwire::training {

/// What has become of a mean. Where ranks or shards differ, the largest value holds.
enum class Use : std::uint8_t {
  unknown,
  cancelled,  ///< The optimizer has stepped without a gradient, or with zeros.
  cleared,    ///< It has not stepped, and the gradient is gone.
  applied,
  carried,     ///< The next pass accumulates onto it.
  overflowed,  ///< The same, and it is not finite.
};

/// What a front end can know of some tensors.
enum class Fact : std::uint8_t {
  watched,      ///< It will call `before_pass`. This holds for all tensors.
  replicated,   ///< Other groups of ranks have copies, so the state must not follow these norms.
  held,         ///< The steps of their optimizer are seen.
  bound,        ///< The same for the given optimizer, which has yet to step; see Momenta::bind.
  stepped_by,   ///< The given optimizer applies their next means; see Momenta::hand_over.
  no_momentum,  ///< The method must apply none.
};

// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
struct LoopOptions {
  bool has_state = true;  ///< The method has residuals.
  std::uint64_t trained_elements = 0;
  CheapCopies cheap_copies = {};
};

struct PassStart {
  Maximum maximum;
  std::optional<double> loss_scale = {};  ///< With one, what is not finite skips the step.
  bool holds_shards = false;              ///< Each rank has another part of the means.
  bool may_have_loaded = false;           ///< The ranks may have loaded different histories.
  /// Some ranks may have run out of data, and get a journal through `maximum`.
  bool may_have_joined = false;
  bool has_joined = false;  ///< This rank is one of them.
  unsigned rank = 0;
};

struct PassEnd {
  Vote vote = {};  ///< It is that of all ranks, or empty if they have not voted.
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

/// How an optimizer must apply the means. Factors of 1 and delays of 0 are left out.
struct Adaptation {
  Norms mean_factors;  ///< The step divides by these.
  Norms delays;        ///< It compensates these.
};

struct Status {
  Numbers pending;           ///< The means of these have reached no optimizer yet.
  bool is_stepping = false;  ///< An optimizer is applying a mean right now.
  std::optional<Outcome> outcome;
  // See Momenta. These two are among the tensors that were asked about.
  Numbers under_adam;
  Numbers need_method;
};

/// Any thread may call it. No lock is held during a collective or a call of a Probe.
class Loop {
 public:
  /// The state and the advice must outlive it. All ranks list the tensors in the same order. It
  /// takes what has been described to an `earlier` loop, which has the same tensors.
  Loop(LossyState& state, std::vector<LossyTensor> tensors, const LoopOptions& options,
       Advice& advice, const Loop* earlier = nullptr);
  ~Loop() = default;
  Loop(const Loop&) = delete;
  Loop& operator=(const Loop&) = delete;
  Loop(Loop&&) = delete;
  Loop& operator=(Loop&&) = delete;

  /// Returns those of the tensors whose momentum the method has taken over from the optimizer.
  Numbers describe(Fact fact, const Numbers& tensors, const Optimizer& optimizer = {});
  /// It covers the pending ones of `scaled` and of `delayed`, which this optimizer steps.
  Adaptation adapt(const Numbers& scaled, const Numbers& delayed, const Optimizer& optimizer);
  Status status(const Numbers& asked = {}, bool has_saved_momentum = false) const;

  // --- the loop's events ------------------------------------------------------------------------

  /// It precedes any backward pass, also a local one.
  void before_pass(Probe& probe);
  /// The means are in `.grad`.
  void after_pass(Probe& probe);
  /// An optimizer's step begins with gradients for `given`, and without any for `missing`. Without
  /// a probe, they count as applied. Returns the given ones that are pending.
  Numbers before_step(const Numbers& given, const Numbers& missing, Probe* probe);
  /// Tells whether a mean has been applied.
  bool after_step();
  /// Takes back the passes since these tensors' last step, for a loop that says so.
  void discard(const Numbers& tensors);

  // --- the buckets of a pass, which all ranks exchange ------------------------------------------

  /// Acts on what the loop has done since the last pass. It is a collective where ranks may differ.
  Pass begin_pass(const PassStart& start);
  /// Call it before the method gets these tensors. This rank has not used the `idle` ones.
  void begin_bucket(const Numbers& tensors, const Numbers& idle);
  /// Takes the norms of the means that this rank has. They are scaled and stored in `dtype`.
  void end_bucket(const Numbers& tensors, const Norms& means, DType dtype);
  /// With `compares_runs`, ranks that have resumed from different runs get a refusal.
  Vote vote(bool compares_runs) const;
  /// Ends the method's step.
  void end_pass(const PassEnd& end);

  // --- ranks that have joined -------------------------------------------------------------------

  /// Returns the events since the last pass began, and what has been described.
  Bytes journal(std::optional<double> loss_scale);
  /// Takes another rank's, and returns its loss scale. Events that this rank has had change
  /// nothing.
  std::optional<double> follow(ByteSpan journal);

  // --- checkpoints ------------------------------------------------------------------------------

  /// With a probe, it changes the state as the next pass would, as far as this rank can tell.
  std::unique_ptr<Settlement> save(Probe* probe, bool holds_shards = false, unsigned world = 1);
  /// Forgets all pending passes. Call it once the state has been loaded.
  void load(const History& history);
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
    bool awaits_norm = false;  ///< What its step was given has yet to be read.
    // These describe the running pass.
    bool is_in_pass = false;
    bool accumulates = false;
    bool had_overflow = false;
    double norm = 0;  ///< It is 0 for a mean that could look like zeros.
  };

  static Maximum unlocked(const Maximum& maximum, Lock& lock);
  Numbers where(bool Record::* flag) const;
  void hold(const Numbers& tensors);
  Numbers in_sight() const;
  Uses uses_after(const std::vector<Sight>& sights) const;
  Numbers look(const std::vector<Sight>& sights);
  Numbers begin_step(const Numbers& given, const Numbers& missing);
  void read_steps();
  void note_applied(const Norms& norms);
  void apply(const Journal::Look& event);
  void apply(const Journal::StepBegin& event) { begin_step(event.given, event.missing); }
  void apply(const Steps& steps);
  void apply(const Journal::StepEnd& event);
  void apply(const Journal::Discard& event);
  void record(Journal::Event event);
  void align(const Maximum& maximum);
  Accumulating settle(const Maximum& maximum, bool views_differ, bool is_scaled);
  void prepare(const Accumulating& accumulating, std::optional<double> loss_scale,
               const Maximum& maximum);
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
  void take_vote(const Vote& joined);
  void fail_pass();
  void commit_pass(const PassEnd& end);
  std::unique_ptr<Settlement> settle_for_now(const std::vector<Sight>& sights, bool holds_shards,
                                             unsigned world);
  History history_without(const Flags& is_discarded, const Stalls& stalls) const;

  mutable std::mutex mutex_;
  Tensors tensors_;
  LoopOptions options_;
  Advice* advice_;
  std::vector<Record> records_;
  Momenta momenta_;
  Backup backup_;
  Spikes spikes_;
  Clipping clipping_;
  Stalls stalls_;
  ScaleChanges scale_changes_;
  Sums sums_;
  OutcomeCheck check_;
  Readings readings_;
  std::vector<Journal::Event> events_;  ///< They have come since the last pass began.
  Numbers inexact_;  ///< The last pass has left other gradients of these than the means.

  std::atomic<bool> has_followed_ = false;  ///< `has_joined` has held for the last pass.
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
