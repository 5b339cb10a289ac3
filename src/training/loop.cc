#include "training/loop.h"

#include <bit>
#include <cmath>

#include "base/hash.h"
#include "methods/warnings.h"

namespace gradwire::training {
namespace {

/// So many passes are taken back before a warning.
constexpr unsigned kDiscardPatience = 10;
// A mean whose elements are smaller than these may look like zeros: f16 rounds them to zero, and
// for the other dtypes the squares in a norm underflow.
constexpr double kLeastHalf = 0x1p-24;
constexpr double kLeastFloat = 0x1p-50;
/// It stands for infinity, so that differences of norms stay numbers.
constexpr double kLargestNorm = 1e100;

}  // namespace

Loop::Loop(LossyState& state, std::vector<LossyTensor> tensors, const LoopOptions& options,
           Advice& advice, const Loop* earlier)
    : tensors_(state, std::move(tensors)),
      options_(options),
      advice_(&advice),
      records_(tensors_.size()),
      momenta_(tensors_, advice),
      backup_(tensors_, options.trained_elements, options.cheap_copies),
      spikes_(tensors_),
      clipping_(tensors_),
      stalls_(tensors_, /*has_residuals=*/false),
      check_(tensors_, advice) {
  advice_->warn(lossy::method_warning(state, /*with_adam=*/false));
  if (earlier == nullptr) return;
  const Lock lock(earlier->mutex_);
  for (std::size_t t = 0; t < records_.size(); ++t) {
    records_[t].is_held = earlier->records_.at(t).is_held;
    records_[t].is_replicated = earlier->records_[t].is_replicated;
  }
  momenta_.inherit(earlier->momenta_);
  is_watched_ = earlier->is_watched_;
  has_optimizer_ = earlier->has_optimizer_;
}

Maximum Loop::unlocked(const Maximum& maximum, Lock& lock) {
  return [&maximum, &lock](std::vector<std::int64_t> numbers) {
    lock.unlock();
    numbers = maximum(std::move(numbers));
    lock.lock();
    return numbers;
  };
}

Numbers Loop::where(bool Record::* flag) const {
  Numbers numbers;
  for (std::size_t t = 0; t < records_.size(); ++t)
    if (records_[t].*flag) numbers.push_back(t);
  return numbers;
}

// --- what follows from the events -------------------------------------------------------------

Use Loop::judged(std::size_t t, Use use, bool may_take_back) const {
  const Record& record = records_[t];
  const bool is_known = may_take_back && options_.has_state && record.is_held;
  const bool matters = !record.is_void || record.is_cleared;
  return use == Use::unknown || (is_known && matters) ? use : std::max(use, Use::applied);
}

bool Loop::takes_back(std::size_t t, Use use) const {
  const bool is_gone = use == Use::cancelled || (use == Use::cleared && !sums_elsewhere_);
  return is_gone && !records_[t].is_void;
}

/// Without evidence, the loop is taken to do what it has done before.
bool Loop::includes_cleared(Inclusion inclusion) const {
  return inclusion != Inclusion::unknown ? inclusion == Inclusion::included : sums_elsewhere_;
}

/// With `views_differ`, the ranks compare notes in every pass. If the loop is not watched, they
/// never do, and all passes count.
Accumulating Loop::settle(const Maximum& maximum, bool views_differ, bool is_scaled) {
  Lock lock(mutex_);
  const std::size_t count = records_.size();
  Uses uses(count);
  bool is_open = views_differ;
  for (std::size_t t = 0; t < count; ++t) {
    uses[t] = judged(t, records_[t].use, is_watched_);
    is_open |= records_[t].is_cleared || (uses[t] != Use::unknown && uses[t] < Use::applied);
  }
  Inclusion inclusion = is_watched_ ? inclusion_ : Inclusion::included;
  if (is_watched_ && is_open) {
    std::vector numbers{static_cast<std::int64_t>(inclusion)};
    for (const Use use : uses) numbers.push_back(static_cast<std::int64_t>(use));
    numbers = unlocked(maximum, lock)(std::move(numbers));
    inclusion = static_cast<Inclusion>(numbers.front());
    for (std::size_t t = 0; t < count; ++t) uses[t] = static_cast<Use>(numbers.at(t + 1));
  }
  const bool has_added = includes_cleared(inclusion);
  for (std::size_t t = 0; t < count; ++t)
    if (records_[t].is_cleared && uses[t] == Use::applied) sums_elsewhere_ = has_added;
  Uses discarded(count);
  Flags accumulates(count);
  Accumulating accumulating;
  for (std::size_t t = 0; t < count; ++t) {
    if (takes_back(t, uses[t])) discarded[t] = uses[t];
    accumulates[t] = uses[t] != Use::unknown && act_on(t, uses[t], has_added);
    // Without a loss scale, the method must see what is not finite.
    const bool has_overflowed = uses[t] == Use::overflowed;
    if (accumulates[t] && (is_scaled || !has_overflowed)) accumulating.emplace(t, has_overflowed);
    records_[t].use = Use::unknown;
    records_[t].is_passed_over = records_[t].is_stepping = records_[t].awaits_norm = false;
  }
  end_steps(discarded, accumulates);
  inclusion_ = Inclusion::unknown;
  events_.clear();
  return accumulating;
}

/// Follows the header's second table, and tells whether the tensor accumulates.
bool Loop::act_on(std::size_t t, Use use, bool has_added) {
  Record& record = records_[t];
  if (takes_back(t, use)) take_back(t, /*sets_aside=*/use == Use::cleared);
  if (use >= Use::carried) return true;
  if (use == Use::cleared) {
    record.is_cleared = true;
    return !record.is_void;
  }
  const bool puts_back = use == Use::applied && has_added;
  if (use != Use::cancelled && (puts_back || !record.is_cleared)) record.streak = 0;
  backup_.close(t, puts_back);
  sums_.forget(t);
  record.is_cleared = record.is_pending = false;
  return false;
}

void Loop::take_back(std::size_t t, bool sets_aside) {
  backup_.take_back(t, sets_aside);
  spikes_.take_back(t);
  records_[t].is_void = true;
  if (++records_[t].streak != kDiscardPatience) return;
  advice_->warn(
      "step after step, the loop clears gradients that no optimizer has applied, so error feedback "
      "takes their passes back. If they should train the model, leave them in .grad for the step "
      "of an optimizer that you have passed to gradwire, in C++ for DataParallel::step. If the "
      "loop updates weights by hand, put them into no optimizer. If the gradients need no "
      "averaging, save their bytes with no_sync() or requires_grad_(False). If the loop skips "
      "them for their size, raise its limit, or use qsgd");
}

/// Call it once the discarded passes have been taken back.
void Loop::end_steps(const Uses& discarded, const Flags& accumulates) {
  Numbers ended;
  for (std::size_t t = 0; t < records_.size(); ++t)
    if (records_[t].step_norm && !accumulates[t]) ended.push_back(t);
  if (ended.empty()) return;
  judge_step(stalls_, ended, discarded);
  const auto is_discarded = [&](std::size_t t) { return discarded[t] != Use::unknown; };
  check_.end_step(has_overflowed_ || std::ranges::all_of(ended, is_discarded), has_overflowed_,
                  spikes_);
  for (const std::size_t t : ended) records_[t].step_norm.reset();
}

/// Tells `judge` how these tensors' step has ended.
void Loop::judge_step(Stalls& judge, const Numbers& ended, const Uses& discarded) {
  if (has_overflowed_ || !options_.has_state) return;
  Norms applied;
  for (const std::size_t t : ended) {
    if (discarded[t] != Use::unknown) continue;
    applied.emplace_back(t, records_[t].step_norm.value_or(0));
    const std::optional<Trial> trial = trial_of(t);
    if (trial) records_[t].streak = 0;
    if (!trial || !trial->drops_rest) continue;
    advice_->warn(
        "the loop skips ordinary batches until their gradient is made smaller, so it seems to "
        "limit the norm. A delivered gradient includes the residual, so it can be far larger than "
        "a dense one. Whenever this happens, the residual is now halved until the loop steps "
        "again, which loses part of the earlier gradients. Raise the limit, or use qsgd");
  }
  judge.note_applied(applied);
  if (has_incoming_spike_) return;  // Dense training would have skipped this batch too.
  // A loop that cancels some gradients and applies the others is not skipping a step. Nor does a
  // residual that has been cleared stall the next one.
  Norms skipped;
  for (const std::size_t t : ended) {
    const bool is_skipped =
        discarded[t] == Use::cleared || (discarded[t] == Use::cancelled && applied.empty());
    if (is_skipped && !records_[t].would_lose)
      skipped.emplace_back(t, records_[t].step_norm.value_or(0));
  }
  judge.note_discarded(skipped);
}

std::optional<Trial> Loop::trial_of(std::size_t t) const {
  return records_[t].is_replicated ? std::nullopt : stalls_.trial(t);
}

// --- a backward pass ---------------------------------------------------------------------------

Pass Loop::begin_pass(const PassStart& start) {
  if (start.may_have_loaded) align(start.maximum);
  read_steps();
  readings_.begin_pass();
  std::optional<double> loss_scale = start.loss_scale;
  const bool has_missed = has_followed_.exchange(start.has_joined) || start.has_joined;
  if (start.may_have_joined) {
    const Bytes theirs = share_journal(start.has_joined ? Bytes() : journal(start.loss_scale),
                                       has_missed, start.rank, start.maximum);
    if (!theirs.empty()) loss_scale = follow(theirs);
  }
  Accumulating accumulating =
      settle(start.maximum, start.holds_shards || start.may_have_joined, loss_scale.has_value());
  prepare(accumulating, loss_scale, start.maximum);
  // A rank that has joined follows the others' skipped steps, but its gradients have its own scale.
  return {std::move(accumulating),
          loss_scale ? std::optional(start.loss_scale.value_or(1)) : std::nullopt};
}

/// It is a collective after a spike.
void Loop::prepare(const Accumulating& accumulating, std::optional<double> loss_scale,
                   const Maximum& maximum) {
  Lock lock(mutex_);
  for (const auto& [t, own] : clipping_.take_cuts(unlocked(maximum, lock))) {
    cut(t, own);  // A rank whose shards were zero learns of it only now.
    if (own >= 1 / kSpike || records_[t].is_replicated || records_[t].is_void) continue;
    tensors_.scale(t, own, kArraysOfMeans);
    if (has_uncut_spike_) tensors_.scale(t, own, kOwnArrays);
  }
  has_uncut_spike_ = has_noted_scale_ = false;
  Flags accumulates(records_.size());
  bool has_open_step = false;
  for (const auto& [t, has_overflowed] : accumulating) {
    accumulates.at(t) = records_[t].accumulates = true;
    records_[t].had_overflow = has_overflowed;
    has_open_step |= records_[t].is_held;
  }
  if (!has_open_step) follow_scale(scale_changes_.take_agreed());
  may_overflow_ = loss_scale.has_value();
  loss_scale_ = loss_scale.value_or(0);
  scale_changes_.note_announced(loss_scale_);
  clipping_.begin_pass(accumulates);
  spikes_.begin_pass(accumulates);
  backup_.begin_pass(accumulates);
}

/// Brings the state into the units of a new loss scale. After a large change, it is a mixture.
void Loop::follow_scale(double factor) {
  if (factor == 0) return;
  const bool is_mild = std::max(factor, 1 / factor) <= ScaleChanges::kMostFollowed;
  for (std::size_t t = 0; t < records_.size(); ++t)
    if (records_[t].is_held && !records_[t].is_replicated)
      tensors_.scale(t, is_mild ? factor : 0, kAllArrays);
}

void Loop::begin_bucket(const Numbers& tensors, const Numbers& idle) {
  const Lock lock(mutex_);
  Flags is_idle(idle.empty() ? 0 : records_.size());
  for (const std::size_t t : idle) is_idle.at(t) = true;
  for (const std::size_t t : tensors) {
    Record& record = records_.at(t);
    record.is_pending = record.is_in_pass = true;
    momenta_.begin_tensor(t, record.accumulates, !idle.empty() && is_idle[t]);
    if (!options_.has_state) continue;
    if (is_watched_ || has_optimizer_) spikes_.watch(t, /*may_copy=*/record.is_held);
    const std::optional<Trial> trial = trial_of(t);
    backup_.begin(t, record.accumulates, may_overflow_ || trial, record.is_held || is_watched_);
    record.would_lose = !backup_.has_copy(t) && !backup_.is_first(t);
    if (trial && !(record.accumulates && trial->drops_rest)) backup_.withhold(t, trial->share);
  }
}

void Loop::end_bucket(const Numbers& tensors, const Norms& means, DType dtype) {
  const Lock lock(mutex_);
  for (const std::size_t t : tensors) spikes_.measure(t);
  const double scale = loss_scale_ > 0 ? loss_scale_ : 1;
  const double least = dtype == DType::f16 ? kLeastHalf / scale : kLeastFloat;
  for (const auto& [t, norm] : means) {
    const bool is_visible = norm > least * std::sqrt(static_cast<double>(tensors_.elements(t)));
    if (is_visible && options_.has_state) records_.at(t).norm = std::min(norm, kLargestNorm);
    if (is_watched_ || has_optimizer_) clipping_.note_mean(t, norm);
  }
}

Vote Loop::vote(bool compares_runs) const {
  const Lock lock(mutex_);
  Vote vote(kVoteFields);
  vote[kSpikeVote] = clipping_.sees_spike() ? 1 : 0;
  if (spikes_.sees_spike()) vote[kSpikeVote] = kIncomingSpike;
  vote[kScaleVote] = std::bit_cast<std::int64_t>(scale_changes_.found());
  vote[kConfirmingVote] = scale_changes_.is_confirmed() ? 1 : 0;
  vote[kChecksumVote] = stalls_.checksum();
  vote[kNegatedChecksumVote] = -vote[kChecksumVote];
  const bool has_trace = compares_runs && trace_ != 0;
  vote[kTraceVote] = has_trace ? static_cast<std::int64_t>(trace_) : kAbstention;
  vote[kNegatedTraceVote] = has_trace ? -vote[kTraceVote] : kAbstention;
  for (const Record& record : records_)
    if (options_.has_state) vote.push_back(std::bit_cast<std::int64_t>(record.norm));
  return vote;
}

void Loop::take_vote(const Vote& joined) {
  for (std::size_t t = 0; t < records_.size() && options_.has_state; ++t)
    records_[t].norm = std::bit_cast<double>(joined.at(kVoteFields + t));
  if (joined.at(kChecksumVote) != -joined.at(kNegatedChecksumVote)) {
    // Some ranks have loaded the states of different shards, or have judged a step differently.
    stalls_ = Stalls(tensors_, /*has_residuals=*/true);
    for (Record& record : records_) record.step_norm.reset();
  }
  if (const std::int64_t trace = joined.at(kTraceVote); trace != kAbstention) {
    if (trace != -joined.at(kNegatedTraceVote)) return;
    trace_ = static_cast<std::uint64_t>(trace);
  }
  clipping_.set_spike(joined[kSpikeVote] != 0);
  has_incoming_spike_ = joined[kSpikeVote] == kIncomingSpike;
  scale_changes_.agree(scale_change_of(joined));
}

void Loop::end_pass(const PassEnd& end) {
  const Lock lock(mutex_);
  if (!end.vote.empty()) take_vote(end.vote);
  LossyState& state = tensors_.state();
  for (const std::size_t t : end.unused) state.undo(tensors_[t].name);
  momenta_.set_delays(end.delays ? *end.delays : state.delays(end.keep));
  state.end_step(/*applied=*/!end.has_failed && !end.overflows);
  advice_->warn(lossy::method_warning(state, has_adam_));
  end.has_failed ? fail_pass() : commit_pass(end);
  inexact_.clear();
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Record& record = records_[t];
    if (clipping_.is_inexact(t) && !end.has_failed) inexact_.push_back(t);
    record.is_in_pass = record.accumulates = record.had_overflow = false;
    record.norm = 0;
  }
}

/// The ranks may have begun different buckets. That has changed only their own residuals, whereas
/// the step's earlier passes have also changed what they share.
void Loop::fail_pass() {
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Record& record = records_[t];
    backup_.end_withholding(t, /*drops_rest=*/false);
    if (options_.has_state && record.accumulates && !record.is_void) {
      backup_.undo(t);
    } else if (options_.has_state && record.is_in_pass) {
      backup_.undo_failed(t);
    }
    if (record.accumulates || record.is_in_pass) spikes_.take_back(t);
    record.is_pending = false;
    record.step_norm.reset();
  }
  if (tensors_.parameters().step > 0) backup_.set_keeps_copies(true);
}

void Loop::commit_pass(const PassEnd& end) {
  Flags is_unused(records_.size());
  for (const std::size_t t : end.unused) is_unused[t] = true;
  has_overflowed_ = end.overflows || std::ranges::any_of(records_, &Record::had_overflow);
  std::vector<double> norms;
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Record& record = records_[t];
    clipping_.set_inexact(t, options_.has_state && record.accumulates);
    if (!record.is_in_pass) continue;
    backup_.end_withholding(t, trial_of(t).value_or(Trial()).drops_rest && !is_unused[t]);
    if (!is_unused[t]) record.step_norm = record.step_norm.value_or(0) + record.norm;
    if (record.norm > 0) norms.push_back(record.norm);
  }
  for (const std::size_t t : end.partial) clipping_.set_inexact(t, options_.has_state);
  if (!end.overflows) {
    spikes_.end_pass();
    clipping_.end_pass(spikes_.norms());
    // Under sgc, the ranks' means differ.
    if (!norms.empty() && tensors_.state().resync_interval() == 0)
      trace_ = hash64(bytes_of(norms), trace_) >> 11U;  // JSON keeps 53 bits.
  }
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Record& record = records_[t];
    if (!record.is_in_pass && !(end.overflows && record.accumulates)) continue;
    if (end.overflows || record.had_overflow) {
      if (options_.has_state) backup_.undo(t);
      spikes_.cut(t, 1);
      record.is_void = true;
    } else {
      record.is_void = is_unused[t] && (!record.accumulates || record.is_void);
    }
    record.is_nonzero =
        (is_watched_ && record.norm > 0) || (record.is_nonzero && record.accumulates);
  }
}

// --- checkpoints -------------------------------------------------------------------------------

std::unique_ptr<Settlement> Loop::save(Probe* probe, bool holds_shards, unsigned world) {
  read_steps();
  Lock lock(mutex_);
  if (probe == nullptr)
    return std::make_unique<Settlement>(history_without(Flags(records_.size()), stalls_));
  std::vector<Sight> sights;
  if (is_watched_) {
    const Numbers pending = in_sight();
    lock.unlock();
    sights = probe->sights(pending);
    lock.lock();
  }
  return settle_for_now(sights, holds_shards, world);
}

std::unique_ptr<Settlement> Loop::settle_for_now(const std::vector<Sight>& sights,
                                                 bool holds_shards, unsigned world) {
  const std::size_t count = records_.size();
  Uses uses = is_watched_ ? uses_after(sights) : Uses(count);
  Uses discarded(count);
  Numbers ended;
  std::size_t delivered = 0;
  bool has_only_zeros = true;
  for (std::size_t t = 0; t < count; ++t) {
    // No checkpoint has the gradients, so the resumed job will not apply one that is still there.
    // Only a spike is worth the residuals of a model without a copy.
    const bool is_lost = uses[t] == Use::carried && records_[t].is_held &&
                         !records_[t].is_stepping && !holds_shards &&
                         (backup_.has_copy(t) || clipping_.is_spike());
    uses[t] = judged(t, is_lost ? Use::cleared : uses[t], /*may_take_back=*/true);
    if (takes_back(t, uses[t])) discarded[t] = uses[t];
    if (!records_[t].step_norm || uses[t] >= Use::carried) continue;
    ended.push_back(t);
    if (records_[t].step_norm == 0) continue;
    ++delivered;
    has_only_zeros &= discarded[t] != Use::unknown;
  }
  has_only_zeros &= delivered > 0;
  // A shard of zeros may be part of a sparse mean, but hardly in all of many tensors. A spike is
  // taken back even in doubt, because it would ruin the resumed job.
  const bool is_skipped = has_only_zeros && (has_incoming_spike_ || delivered > world);
  if (holds_shards && !is_skipped) {
    Uses gone(count);
    for (const Sight& sight : sights)
      if (!sight.size && records_[sight.tensor].is_pending)
        gone[sight.tensor] = discarded[sight.tensor];
    discarded = std::move(gone);
    // The loop may have skipped this step, so its norm is not accepted.
    if (has_only_zeros && discarded == Uses(count)) ended.clear();
  }
  Stalls judge = stalls_;
  judge_step(judge, ended, discarded);
  Flags is_discarded(count);
  for (std::size_t t = 0; t < count; ++t) is_discarded[t] = discarded[t] != Use::unknown;
  auto settlement = std::make_unique<Settlement>(history_without(is_discarded, judge));
  for (std::size_t t = 0; t < count; ++t) {
    const bool returns =
        uses[t] == Use::applied && includes_cleared(inclusion_) && backup_.has_aside(t);
    if (tensors_.coder(t) == nullptr || !(is_discarded[t] || returns)) continue;
    settlement->protect(*tensors_.coder(t));
    returns ? backup_.put_back(t) : backup_.undo(t);
  }
  return settlement;
}

History Loop::history_without(const Flags& is_discarded, const Stalls& stalls) const {
  History history;
  history.sums_elsewhere = sums_elsewhere_;
  history.keeps_copies = backup_.keeps_copies();
  for (std::size_t t = 0; t < records_.size(); ++t)
    history.keeps_copies |= is_discarded[t] && !backup_.is_first(t);
  history.trace = trace_;
  momenta_.save(history);
  spikes_.save(history, is_discarded);
  clipping_.save(history);
  stalls.save(history);
  scale_changes_.save(history);
  check_.save(history);
  return history;
}

void Loop::load(const History& history) {
  readings_.clear();
  const Lock lock(mutex_);
  events_.clear();
  inexact_.clear();
  has_followed_ = false;
  for (Record& record : records_)
    record = {.is_held = record.is_held, .is_replicated = record.is_replicated};
  momenta_.load(history);
  backup_ = Backup(tensors_, options_.trained_elements, options_.cheap_copies);
  backup_.set_keeps_copies(history.keeps_copies);
  (spikes_ = Spikes(tensors_)).load(history);
  (clipping_ = Clipping(tensors_)).load(history);
  (stalls_ = Stalls(tensors_, /*has_residuals=*/true)).load(history);
  (check_ = OutcomeCheck(tensors_, *advice_)).load(history);
  scale_changes_.load(history);
  sums_ = Sums();
  sums_elsewhere_ = history.sums_elsewhere;
  has_uncut_spike_ = history.has_uncut_spike;
  trace_ = history.trace >> 53U == 0 ? history.trace : 0;
  inclusion_ = Inclusion::unknown;
  has_noted_scale_ = has_incoming_spike_ = has_overflowed_ = false;
}

/// Makes ranks that have loaded different histories decide alike.
void Loop::align(const Maximum& maximum) {
  Lock lock(mutex_);
  const std::int64_t checksum = stalls_.checksum();
  const std::vector<std::int64_t> joined = unlocked(maximum, lock)(
      {backup_.keeps_copies() ? 1 : 0, sums_elsewhere_ ? 1 : 0, checksum, -checksum});
  backup_.set_keeps_copies(joined.at(0) != 0);
  sums_elsewhere_ = joined.at(1) != 0;
  if (joined.at(2) != -joined.at(3)) stalls_ = Stalls(tensors_, /*has_residuals=*/true);
}

void Loop::close() {
  readings_.clear();
  const Lock lock(mutex_);
  backup_.release();
  sums_ = Sums();
  spikes_.begin_pass(Flags(records_.size()));
}

}  // namespace gradwire::training
