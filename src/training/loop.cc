#include "training/loop.h"

#include <bit>
#include <cmath>

#include "base/formatted.h"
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
/// It loses against every other rank's number.
constexpr std::int64_t kAbstention = INT64_MIN / 2;

/// The positions in a vote. The norms follow, and then the trace and its negation if runs are
/// compared. A number cancels with its negation if all ranks have the same.
// NOLINTNEXTLINE(*-use-enum-class): they are indices
enum VoteField : std::uint8_t {
  kSpikeVote,  ///< It is 1 for a spike in the means alone, and 2 for one in the gradients.
  kScaleVote,
  kConfirmingVote,
  kChecksumVote,
  kNegatedChecksumVote,
  kVoteFields,
};

/// Tells whether the step may have included passes that were set aside.
bool counts_cleared(Use use, bool has_added) {
  return use == Use::moved || (use == Use::applied && has_added);
}

}  // namespace

Loop::Loop(LossyState& state, std::vector<LossyTensor> tensors, const LoopOptions& options)
    : tensors_(state, std::move(tensors)),
      options_(options),
      records_(tensors_.size()),
      momenta_(tensors_, advice_),
      backup_(tensors_, options.trained_elements, options.cheap_copies),
      spikes_(tensors_),
      clipping_(tensors_),
      stalls_(tensors_, /*has_residuals=*/false),
      check_(tensors_, advice_) {
  advice_.warn(lossy::method_warning(state, /*with_adam=*/false));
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

// --- what the front end knows ------------------------------------------------------------------

void Loop::inherit(const Loop& other) {
  const std::scoped_lock lock(mutex_, other.mutex_);
  for (std::size_t t = 0; t < records_.size(); ++t) {
    records_[t].is_held = other.records_.at(t).is_held;
    records_[t].is_replicated = other.records_[t].is_replicated;
  }
  momenta_.inherit(other.momenta_);
  is_watched_ = other.is_watched_;
  has_optimizer_ = other.has_optimizer_;
}

void Loop::watch() {
  const Lock lock(mutex_);
  is_watched_ = true;
}

bool Loop::is_watched() const {
  const Lock lock(mutex_);
  return is_watched_;
}

void Loop::set_replicated(const Numbers& tensors) {
  const Lock lock(mutex_);
  for (const std::size_t t : tensors) records_.at(t).is_replicated = true;
}

void Loop::hold(const Numbers& tensors) {
  const Lock lock(mutex_);
  for (const std::size_t t : tensors) records_.at(t).is_held = has_optimizer_ = true;
}

void Loop::bind(const Numbers& tensors, const Optimizer& optimizer) {
  hold(tensors);
  const Lock lock(mutex_);
  for (const std::size_t t : tensors) momenta_.bind(t, optimizer);
}

Numbers Loop::hand_over(const Numbers& tensors, const Optimizer& optimizer) {
  const Lock lock(mutex_);
  if (tensors.empty()) return {};
  if (!optimizer.normalizes) check_.note_minds_size();
  if (optimizer.has_betas && !std::exchange(has_adam_, true))
    advice_.warn(lossy::method_warning(tensors_.state(), /*with_adam=*/true));
  Numbers taken_over;
  for (const std::size_t t : tensors)
    if (momenta_.hand_over(t, optimizer)) taken_over.push_back(t);
  return taken_over;
}

std::map<std::size_t, std::pair<double, bool>> Loop::overrides() const {
  const Lock lock(mutex_);
  std::map<std::size_t, std::pair<double, bool>> overrides;
  for (std::size_t t = 0; t < records_.size(); ++t)
    if (const auto& own = momenta_.override_of(t)) overrides[t] = {own->momentum, own->nesterov};
  return overrides;
}

void Loop::set_overrides(const std::map<std::size_t, std::pair<double, bool>>& overrides) {
  const Lock lock(mutex_);
  for (const auto& [t, own] : overrides)
    momenta_.set_override(t, {.momentum = own.first, .nesterov = own.second});
}

Numbers Loop::under_adam() const {
  const Lock lock(mutex_);
  Numbers numbers;
  for (std::size_t t = 0; t < records_.size(); ++t)
    if (momenta_.is_under_adam(t)) numbers.push_back(t);
  return numbers;
}

bool Loop::needs_method(std::size_t t, bool has_saved_momentum) const {
  const Lock lock(mutex_);
  return momenta_.needs_method(t, has_saved_momentum);
}

// --- between passes ----------------------------------------------------------------------------

Numbers Loop::pending() const {
  const Lock lock(mutex_);
  return where(&Record::is_pending);
}

bool Loop::is_pending(std::size_t t) const {
  const Lock lock(mutex_);
  return records_.at(t).is_pending;
}

Loop::Uses Loop::uses_after(const std::vector<Sight>& sights) const {
  Uses uses(records_.size());
  std::ranges::transform(records_, uses.begin(), &Record::use);
  Numbers gone;
  bool has_held_moved = false;
  for (const auto& [t, size, has_moved, is_probe] : sights) {
    const Record& record = records_.at(t);
    if (!record.is_pending) continue;
    if (size.value_or(0) != 0) {
      uses[t] = std::isfinite(size.value_or(0)) ? Use::carried : Use::overflowed;
    } else if (size && !record.is_nonzero && !record.is_void) {
      uses[t] = Use::carried;  // The mean was so small that clearing would not show.
    } else {
      gone.push_back(t);
      has_held_moved |= has_moved && record.is_held;
      uses[t] = record.is_passed_over ? Use::cancelled : Use::cleared;
      if (has_moved) uses[t] = Use::moved;
    }
  }
  // A sparse step may miss most samples of the weights, so one speaks for all.
  for (const std::size_t t : gone)
    if (has_held_moved) uses[t] = Use::moved;
  return uses;
}

Numbers Loop::look(const std::vector<Sight>& sights) {
  const Lock lock(mutex_);
  if (sights.empty()) return {};
  const Uses uses = uses_after(sights);
  Numbers cleared;
  for (const Sight& sight : sights) {
    Record& record = records_[sight.tensor];
    if (sight.is_probe) record.streak = 0;
    const bool was_cleared = std::exchange(record.use, uses[sight.tensor]) == Use::cleared;
    if (record.use == Use::cleared && !was_cleared && !record.is_void)
      cleared.push_back(sight.tensor);
  }
  return cleared;
}

void Loop::note_cleared(std::size_t t, std::span<const float> sample) {
  const Lock lock(mutex_);
  sums_.note_cleared(t, sample);
}

bool Loop::has_unseen_optimizer() const {
  const Lock lock(mutex_);
  return options_.has_state && std::ranges::count(records_, Use::moved, &Record::use) > 0;
}

Numbers Loop::begin_step(const Numbers& given, const Numbers& missing) {
  hold(given);
  hold(missing);
  const Lock lock(mutex_);
  Numbers stepping;
  for (const std::size_t t : given) {
    Record& record = records_[t];
    if (!record.is_pending || record.is_stepping) continue;  // Optimizers may be nested.
    record.is_stepping = true;
    record.use = Use::unknown;  // A pass that accumulates nothing may have found the mean before.
    stepping.push_back(t);
  }
  for (const std::size_t t : missing)
    records_[t].is_passed_over |= records_[t].is_pending && !records_[t].is_stepping;
  return stepping;
}

Numbers Loop::cleared(const Numbers& tensors) const {
  const Lock lock(mutex_);
  Numbers numbers;
  for (const std::size_t t : tensors)
    if (records_.at(t).is_cleared) numbers.push_back(t);
  return numbers;
}

Norms Loop::mean_factors(const Numbers& tensors) const {
  const Lock lock(mutex_);
  Norms factors;
  for (const std::size_t t : tensors)
    if (records_.at(t).is_pending && momenta_.mean_factor(t) != 1)
      factors.emplace_back(t, momenta_.mean_factor(t));
  return factors;
}

Norms Loop::delays(const Numbers& tensors, const Optimizer& optimizer) {
  const Lock lock(mutex_);
  Norms delays;
  for (const std::size_t t : tensors) {
    if (!records_.at(t).is_pending) continue;
    if (const double steps = momenta_.delay_to_compensate(t, optimizer); steps > 0)
      delays.emplace_back(t, steps);
  }
  return delays;
}

bool Loop::is_stepping() const {
  const Lock lock(mutex_);
  return std::ranges::any_of(records_, &Record::is_stepping);
}

void Loop::end_step() {
  const Lock lock(mutex_);
  for (Record& record : records_)
    if (std::exchange(record.is_stepping, false)) record.is_pending = false;
}

void Loop::note_measured(const Norms& norms) {
  const Lock lock(mutex_);
  clipping_.note_measured(norms);
}

void Loop::note_sums(const std::vector<Sums::Sample>& samples) {
  const Lock lock(mutex_);
  inclusion_ = std::max(inclusion_, sums_.judge(samples));
}

void Loop::note_applied(const Norms& norms) {
  const Lock lock(mutex_);
  const bool is_sum = inclusion_ == Inclusion::included || sums_elsewhere_;
  if (const std::optional<Clipping::Step> step = clipping_.note_step(norms, is_sum)) {
    check_.note_ratio(step->ratio);
    if (!std::exchange(has_noted_scale_, true))
      scale_changes_.note_step(*step, spikes_.norms().incoming);
    for (const auto& [t, own] : step->cuts) cut(t, own);
  }
  for (const auto& [t, norm] : norms)
    records_[t].use = norm == 0 && records_[t].is_nonzero ? Use::cancelled : Use::applied;
}

void Loop::cut(std::size_t t, double cut) {
  if (!records_[t].is_replicated) spikes_.cut(t, clipping_.factor(cut));
}

void Loop::discard(const Numbers& tensors) {
  const Lock lock(mutex_);
  Uses discarded(records_.size());
  Flags stays(records_.size());
  for (std::size_t t = 0; t < records_.size(); ++t) stays[t] = records_[t].is_pending;
  for (const std::size_t t : tensors) {
    Record& record = records_.at(t);
    if (!std::exchange(record.is_pending, false)) continue;
    if (options_.has_state && !record.is_void) take_back(t, /*sets_aside=*/false);
    discarded[t] = Use::cleared;
    record.use = Use::unknown;
    stays[t] = false;
  }
  end_steps(discarded, stays);
}

// --- what follows from it ----------------------------------------------------------------------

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

Accumulating Loop::settle(const Maximum& maximum, bool views_differ, bool is_scaled) {
  Lock lock(mutex_);
  const std::size_t count = records_.size();
  Uses uses(count);
  bool is_open = views_differ;
  for (std::size_t t = 0; t < count; ++t) {
    uses[t] = judged(t, records_[t].use, maximum != nullptr);
    is_open |= records_[t].is_cleared || (uses[t] != Use::unknown && uses[t] < Use::applied);
  }
  Inclusion inclusion = maximum ? inclusion_ : Inclusion::included;
  if (maximum && is_open) {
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
    records_[t].is_passed_over = records_[t].is_stepping = false;
  }
  end_steps(discarded, accumulates);
  inclusion_ = Inclusion::unknown;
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
  const bool puts_back = counts_cleared(use, has_added);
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
  advice_.warn(
      "step after step, the loop clears gradients that no optimizer has applied, so error feedback "
      "takes their passes back. If they do train the model, pass their optimizer to gradwire and "
      "leave them in .grad. If they are never needed, save their bytes with no_sync() or "
      "requires_grad_(False). If the loop skips them for their size, raise its limit, or use qsgd");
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
    advice_.warn(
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

void Loop::begin_pass(const Accumulating& accumulating, bool may_overflow, double loss_scale,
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
  scale_changes_.note_announced(loss_scale);
  may_overflow_ = may_overflow;
  loss_scale_ = loss_scale;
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

Findings Loop::own_findings() const {
  const bool is_incoming = spikes_.sees_spike();
  return {
      .has_spike = is_incoming || clipping_.sees_spike(),
      .has_incoming_spike = is_incoming,
      .scale_change = scale_changes_.found(),
      .confirms_scale = scale_changes_.is_confirmed(),
  };
}

std::string Loop::take_findings(const Findings& findings) {
  clipping_.set_spike(findings.has_spike);
  has_incoming_spike_ = findings.has_incoming_spike;
  const double factor = findings.confirms_scale ? findings.scale_change : 0;
  scale_changes_.agree(factor);
  if (factor == 0 || std::max(factor, 1 / factor) <= ScaleChanges::kMostFollowed) return {};
  return formatted(
      "the loop's loss scale has changed by a factor of {:.3g}, so the residuals, which were kept "
      "in the old scale, have spoiled the last steps. Pass the scale to set_loss_scale() before "
      "each backward pass, or divide the loss instead of the gradients",
      factor);
}

Findings Loop::findings() const {
  const Lock lock(mutex_);
  return own_findings();
}

std::string Loop::agree(const Findings& of_all_ranks) {
  const Lock lock(mutex_);
  return take_findings(of_all_ranks);
}

// Positive doubles have the order of their bits.
std::vector<std::int64_t> Loop::vote(bool compares_runs) const {
  const Lock lock(mutex_);
  const Findings own = own_findings();
  std::vector<std::int64_t> numbers(kVoteFields);
  numbers[kSpikeVote] = (own.has_spike ? 1 : 0) + (own.has_incoming_spike ? 1 : 0);
  numbers[kScaleVote] = std::bit_cast<std::int64_t>(own.scale_change);
  numbers[kConfirmingVote] = own.confirms_scale ? 1 : 0;
  numbers[kChecksumVote] = stalls_.checksum();
  numbers[kNegatedChecksumVote] = -numbers[kChecksumVote];
  for (const Record& record : records_)
    if (options_.has_state) numbers.push_back(std::bit_cast<std::int64_t>(record.norm));
  const auto trace = static_cast<std::int64_t>(trace_);
  if (compares_runs)
    for (const std::int64_t own_trace : {trace, -trace})
      numbers.push_back(trace != 0 ? own_trace : kAbstention);
  return numbers;
}

std::string Loop::take_vote(const std::vector<std::int64_t>& joined) {
  const Lock lock(mutex_);
  for (std::size_t t = 0; t < records_.size() && options_.has_state; ++t)
    records_[t].norm = std::bit_cast<double>(joined.at(kVoteFields + t));
  if (joined.at(kChecksumVote) != -joined.at(kNegatedChecksumVote)) {
    // Some ranks have run out of data, or have loaded the states of different shards.
    stalls_ = Stalls(tensors_, /*has_residuals=*/true);
    for (Record& record : records_) record.step_norm.reset();
  }
  const std::size_t at = kVoteFields + (options_.has_state ? records_.size() : 0);
  if (const std::int64_t trace = at < joined.size() ? joined[at] : kAbstention;
      trace != kAbstention) {
    if (trace != -joined.at(at + 1)) {
      return "the ranks have loaded states of different runs; load each rank's own state from one "
             "checkpoint, or rank 0's on all ranks";
    }
    trace_ = static_cast<std::uint64_t>(trace);
  }
  return take_findings({
      .has_spike = joined[kSpikeVote] != 0,
      .has_incoming_spike = joined[kSpikeVote] == 2,
      .scale_change = std::bit_cast<double>(joined[kScaleVote]),
      .confirms_scale = joined[kConfirmingVote] != 0,
  });
}

Numbers Loop::end_pass(const PassEnd& end) {
  const Lock lock(mutex_);
  LossyState& state = tensors_.state();
  for (const std::size_t t : end.unused) state.undo(tensors_[t].name);
  momenta_.set_delays(end.delays ? *end.delays : state.delays(end.keep));
  state.end_step(/*applied=*/!end.has_failed && !end.overflows);
  advice_.warn(lossy::method_warning(state, has_adam_));
  end.has_failed ? fail_pass() : commit_pass(end);
  Numbers inexact;
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Record& record = records_[t];
    if (clipping_.is_inexact(t) && !end.has_failed) inexact.push_back(t);
    record.is_in_pass = record.accumulates = record.had_overflow = false;
    record.norm = 0;
  }
  return inexact;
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

std::optional<Outcome> Loop::outcome() const {
  const Lock lock(mutex_);
  return is_watched_ || has_optimizer_ ? check_.outcome() : std::nullopt;
}

std::vector<std::string> Loop::take_warnings() {
  const Lock lock(mutex_);
  return advice_.take();
}

// --- checkpoints -------------------------------------------------------------------------------

std::unique_ptr<Settlement> Loop::settle_for_now(const std::vector<Sight>& sights,
                                                 bool holds_shards, unsigned world) {
  const Lock lock(mutex_);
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
        counts_cleared(uses[t], includes_cleared(inclusion_)) && backup_.has_aside(t);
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

History Loop::history() const {
  const Lock lock(mutex_);
  return history_without(Flags(records_.size()), stalls_);
}

void Loop::load(const History& history) {
  const Lock lock(mutex_);
  for (Record& record : records_)
    record = {.is_held = record.is_held, .is_replicated = record.is_replicated};
  momenta_.load(history);
  backup_ = Backup(tensors_, options_.trained_elements, options_.cheap_copies);
  backup_.set_keeps_copies(history.keeps_copies);
  (spikes_ = Spikes(tensors_)).load(history);
  (clipping_ = Clipping(tensors_)).load(history);
  (stalls_ = Stalls(tensors_, /*has_residuals=*/true)).load(history);
  (check_ = OutcomeCheck(tensors_, advice_)).load(history);
  scale_changes_.load(history);
  sums_ = Sums();
  sums_elsewhere_ = history.sums_elsewhere;
  has_uncut_spike_ = history.has_uncut_spike;
  trace_ = history.trace >> 53U == 0 ? history.trace : 0;
  inclusion_ = Inclusion::unknown;
  has_noted_scale_ = has_incoming_spike_ = has_overflowed_ = false;
}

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
  const Lock lock(mutex_);
  backup_.release();
  sums_ = Sums();
  spikes_.begin_pass(Flags(records_.size()));
}

}  // namespace gradwire::training
