// How training::Loop takes what a front end knows, and the events between two passes.
#include <algorithm>
#include <cmath>

#include "methods/warnings.h"
#include "training/loop.h"

namespace gradwire::training {

// --- what the front end knows ------------------------------------------------------------------

void Loop::hold(const Numbers& tensors) {
  for (const std::size_t t : tensors) records_.at(t).is_held = has_optimizer_ = true;
}

Numbers Loop::describe(Fact fact, const Numbers& tensors, const Optimizer& optimizer) {
  const Lock lock(mutex_);
  is_watched_ |= fact == Fact::watched;
  if (fact == Fact::held || fact == Fact::bound) hold(tensors);
  if (fact == Fact::stepped_by && !tensors.empty()) {
    if (!optimizer.normalizes) check_.note_minds_size();
    if (optimizer.has_betas && !std::exchange(has_adam_, true))
      advice_->warn(lossy::method_warning(tensors_.state(), /*with_adam=*/true));
  }
  Numbers taken_over;
  for (const std::size_t t : tensors) {
    records_.at(t).is_replicated |= fact == Fact::replicated;
    if (fact == Fact::bound) momenta_.bind(t, optimizer);
    if (fact == Fact::no_momentum) momenta_.turn_off(t);
    if (fact == Fact::stepped_by && momenta_.hand_over(t, optimizer)) taken_over.push_back(t);
  }
  return taken_over;
}

Adaptation Loop::adapt(const Numbers& scaled, const Numbers& delayed, const Optimizer& optimizer) {
  const Lock lock(mutex_);
  Adaptation adaptation;
  for (const std::size_t t : scaled)
    if (records_.at(t).is_pending && momenta_.mean_factor(t) != 1)
      adaptation.mean_factors.emplace_back(t, momenta_.mean_factor(t));
  for (const std::size_t t : delayed) {
    if (!records_.at(t).is_pending) continue;
    if (const double steps = momenta_.delay_to_compensate(t, optimizer); steps > 0)
      adaptation.delays.emplace_back(t, steps);
  }
  return adaptation;
}

Status Loop::status(const Numbers& asked, bool has_saved_momentum) const {
  const Lock lock(mutex_);
  Status status;
  status.pending = where(&Record::is_pending);
  status.is_stepping = std::ranges::any_of(records_, &Record::is_stepping);
  if (is_watched_ || has_optimizer_) status.outcome = check_.outcome();
  for (const std::size_t t : asked) {
    if (momenta_.needs_method(t, has_saved_momentum)) status.need_method.push_back(t);
    if (momenta_.is_under_adam(t)) status.under_adam.push_back(t);
  }
  return status;
}

// --- around a pass -----------------------------------------------------------------------------

Loop::Uses Loop::uses_after(const std::vector<Sight>& sights) const {
  Uses uses(records_.size());
  std::ranges::transform(records_, uses.begin(), &Record::use);
  for (const auto& [t, size, has_stepped] : sights) {
    const Record& record = records_.at(t);
    if (!record.is_pending) continue;
    if (size.value_or(0) != 0) {
      uses[t] = std::isfinite(size.value_or(0)) ? Use::carried : Use::overflowed;
    } else if (size && !record.is_nonzero && !record.is_void) {
      uses[t] = Use::carried;  // The mean was so small that clearing would not show.
    } else if (has_stepped) {
      uses[t] = Use::applied;
    } else {
      uses[t] = record.is_passed_over ? Use::cancelled : Use::cleared;
    }
  }
  return uses;
}

/// Returns the tensors whose means the loop has newly cleared.
Numbers Loop::look(const std::vector<Sight>& sights) {
  const Uses uses = uses_after(sights);
  Numbers cleared;
  for (const Sight& sight : sights) {
    Record& record = records_[sight.tensor];
    const bool was_cleared = std::exchange(record.use, uses[sight.tensor]) == Use::cleared;
    if (record.use == Use::cleared && !was_cleared && !record.is_void)
      cleared.push_back(sight.tensor);
  }
  return cleared;
}

/// After a pass that this rank has only followed, its gradients and weights say nothing.
Numbers Loop::in_sight() const { return has_followed_ ? Numbers() : where(&Record::is_pending); }

void Loop::before_pass(Probe& probe) {
  Lock lock(mutex_);
  is_watched_ = true;
  const Numbers pending = in_sight();
  lock.unlock();
  Journal::Look event{.sights = probe.sights(pending), .cleared = {}};
  lock.lock();
  if (!event.sights.empty()) {
    const Numbers cleared = look(event.sights);
    lock.unlock();
    event.cleared = readings_.take_cleared(cleared);
    lock.lock();
    for (const auto& [t, sample] : event.cleared) sums_.note_cleared(t, sample);
    events_.emplace_back(std::move(event));
  }
}

void Loop::apply(const Journal::Look& event) {
  for (const std::size_t t : look(event.sights))
    if (const auto found = event.cleared.find(t); found != event.cleared.end())
      sums_.note_cleared(t, found->second);
}

void Loop::after_pass(Probe& probe) {
  if (!options_.has_state) return;
  Lock lock(mutex_);
  const Numbers pending = where(&Record::is_pending);
  Numbers inexact;
  std::ranges::set_intersection(inexact_, pending, std::back_inserter(inexact));
  const bool is_watched = is_watched_;
  lock.unlock();
  Later<Samples> samples = is_watched ? probe.samples(pending) : nullptr;
  readings_.note_pass(std::move(samples), inexact.empty() ? nullptr : probe.norms(inexact));
}

// --- an optimizer's step -----------------------------------------------------------------------

Numbers Loop::begin_step(const Numbers& given, const Numbers& missing) {
  hold(given);
  hold(missing);
  Numbers stepping;
  for (const std::size_t t : given) {
    Record& record = records_[t];
    if (!record.is_pending || record.is_stepping) continue;  // Optimizers may be nested.
    record.is_stepping = record.awaits_norm = true;
    record.use = Use::unknown;  // A pass that accumulates nothing may have found the mean before.
    stepping.push_back(t);
  }
  for (const std::size_t t : missing)
    records_[t].is_passed_over |= records_[t].is_pending && !records_[t].is_stepping;
  return stepping;
}

Numbers Loop::before_step(const Numbers& given, const Numbers& missing, Probe* probe) {
  Lock lock(mutex_);
  Numbers stepping = begin_step(given, missing);
  if (std::ranges::any_of(records_, &Record::is_pending))
    events_.emplace_back(Journal::StepBegin{.given = given, .missing = missing});
  Numbers cleared;
  std::ranges::copy_if(stepping, std::back_inserter(cleared),
                       [this](std::size_t t) { return records_[t].is_cleared; });
  lock.unlock();
  if (probe == nullptr || stepping.empty() || !options_.has_state) return stepping;
  if (Later<Norms> norms = probe->norms(stepping))
    readings_.note_step(cleared.empty() ? nullptr : probe->samples(cleared), std::move(norms));
  if (probe->is_immediate()) read_steps();
  return stepping;
}

void Loop::read_steps() {
  Steps steps = readings_.take_steps();
  if (!steps.applied.empty()) record(std::move(steps));
}

void Loop::apply(const Steps& steps) {
  const auto is_awaited = [this](const auto& norm) { return records_.at(norm.first).awaits_norm; };
  for (const std::vector<Sums::Sample>& samples : steps.samples)
    inclusion_ = std::max(inclusion_, sums_.judge(samples));
  clipping_.note_measured(steps.measured);
  for (const Norms& norms : steps.applied)
    if (std::ranges::any_of(norms, is_awaited)) note_applied(norms);
}

void Loop::note_applied(const Norms& norms) {
  const bool is_sum = inclusion_ == Inclusion::included || sums_elsewhere_;
  if (const std::optional<Clipping::Step> step = clipping_.note_step(norms, is_sum)) {
    check_.note_ratio(step->ratio);
    if (!std::exchange(has_noted_scale_, true))
      scale_changes_.note_step(*step, spikes_.norms().incoming);
    for (const auto& [t, own] : step->cuts) cut(t, own);
  }
  for (const auto& [t, norm] : norms) {
    records_[t].use = norm == 0 && records_[t].is_nonzero ? Use::cancelled : Use::applied;
    records_[t].awaits_norm = false;
  }
}

void Loop::cut(std::size_t t, double cut) {
  if (!records_[t].is_replicated) spikes_.cut(t, clipping_.factor(cut));
}

bool Loop::after_step() {
  Lock lock(mutex_);
  const bool is_stepping = std::ranges::any_of(records_, &Record::is_stepping);
  lock.unlock();
  if (is_stepping) record(Journal::StepEnd());
  return is_stepping;
}

void Loop::apply(const Journal::StepEnd& /*event*/) {
  for (Record& record : records_)
    if (std::exchange(record.is_stepping, false)) record.is_pending = false;
}

void Loop::discard(const Numbers& tensors) { record(Journal::Discard{.tensors = tensors}); }

void Loop::apply(const Journal::Discard& event) {
  Uses discarded(records_.size());
  Flags stays(records_.size());
  for (std::size_t t = 0; t < records_.size(); ++t) stays[t] = records_[t].is_pending;
  for (const std::size_t t : event.tensors) {
    Record& record = records_.at(t);
    if (!std::exchange(record.is_pending, false)) continue;
    if (options_.has_state && !record.is_void) take_back(t, /*sets_aside=*/false);
    discarded[t] = Use::cleared;
    record.use = Use::unknown;
    stays[t] = false;
  }
  end_steps(discarded, stays);
}

// --- the journal -------------------------------------------------------------------------------

void Loop::record(Journal::Event event) {
  const Lock lock(mutex_);
  std::visit([this](const auto& own) { apply(own); }, event);
  events_.push_back(std::move(event));
}

Bytes Loop::journal(std::optional<double> loss_scale) {
  read_steps();
  const Lock lock(mutex_);
  Journal journal{
      .loss_scale = loss_scale,
      .held = where(&Record::is_held),
      .momenta = {},
      .events = events_,
  };
  for (std::size_t t = 0; t < records_.size(); ++t) journal.momenta.push_back(momenta_.choice(t));
  return journal.bytes();
}

std::optional<double> Loop::follow(ByteSpan journal) {
  const Journal theirs = Journal::parse(journal, records_.size());
  read_steps();
  const Lock lock(mutex_);
  hold(theirs.held);
  for (const Journal::Event& event : theirs.events)
    std::visit([this](const auto& own) { apply(own); }, event);
  for (std::size_t t = 0; t < records_.size(); ++t) momenta_.set_choice(t, theirs.momenta.at(t));
  return theirs.loss_scale;
}

}  // namespace gradwire::training
