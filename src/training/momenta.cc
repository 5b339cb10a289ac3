#include "training/momenta.h"

#include "base/formatted.h"

namespace gradwire::training {
namespace {

using OptimizerKind = Optimizer::Kind;
constexpr Momenta::Override kMomentumOff;

}  // namespace

const feedback::FeedbackOptions* Momenta::method_of(std::size_t t) const {
  const feedback::FeedbackOptions& options =
      tensors_->parameters().methods.of((*tensors_)[t].name).pipeline().feedback;
  const bool has_momentum = options.takes_momentum || options.momentum > 0;
  return options.kind == feedback::FeedbackKind::dgc && has_momentum ? &options : nullptr;
}

void Momenta::bind(std::size_t t, const Optimizer& optimizer) {
  if (optimizer.momentum == 0 || method_of(t) == nullptr) return;
  records_[t].bound = optimizer.has_betas ? Bound::adam : Bound::momentum;
  // A resumed run goes on with the momentum of its last step.
  if (optimizer.has_betas || tensors_->parameters().step == 0) hand_over(t, optimizer);
}

bool Momenta::hand_over(std::size_t t, const Optimizer& optimizer) {
  std::optional<Override>& applied = records_[t].applied;
  const feedback::FeedbackOptions* const method = method_of(t);
  // Once off it stays off: a sharded optimizer runs an inner SGD on some ranks only.
  if (method == nullptr || applied == kMomentumOff) return false;
  records_[t].has_none = method->takes_momentum;
  if (optimizer.kind == OptimizerKind::unfamiliar) {
    if (method->momentum > 0 && optimizer.momentum > 0) {
      advice_->warn(formatted(
          "if {} applies its momentum to this model's gradients, the spec's comes on top of it; "
          "remove momentum= from the spec",
          optimizer.name));
    }
  } else if (optimizer.momentum == 0) {
    if (applied) applied = kMomentumOff;  // It came from an optimizer that has been replaced.
  } else if (optimizer.kind == OptimizerKind::sgd && static_cast<float>(optimizer.momentum) < 1) {
    applied = Override{.momentum = optimizer.momentum, .nesterov = optimizer.nesterov};
    return true;
  } else {
    applied = kMomentumOff;
    if (method->momentum > 0) {
      advice_->warn(formatted(
          "{} has its own momentum, so momentum correction is turned off and plain error feedback "
          "remains. To keep the correction use SGD; to silence this, add momentum=0 to the spec",
          optimizer.name));
    }
  }
  return false;
}

bool Momenta::needs_method(std::size_t t, bool has_saved_momentum) const {
  const Record& record = records_.at(t);
  if (record.applied == kMomentumOff || method_of(t) == nullptr) return false;
  return has_saved_momentum || (record.bound == Bound::no_momentum && !record.applied);
}

void Momenta::begin_tensor(std::size_t t, bool accumulates, bool may_be_undone) {
  Record& record = records_[t];
  const Override applied = record.applied.value_or(kMomentumOff);
  // A state of a release up to 0.17 delivers the velocity itself, for which its loop has set the
  // limit of its clipping.
  const bool is_scaled = tensors_->parameters().methods.defaults() == lossy::Defaults::tuned;
  const bool is_gradient = tensors_->parameters().step == 0;  // The first velocity is one.
  if (!accumulates) record.mean_factor = is_scaled && !is_gradient ? 1 - applied.momentum : 1;
  lossy::TensorCoder* const coder = tensors_->coder(t);
  if (coder == nullptr) return;
  coder->set_mean_factor(static_cast<float>(record.mean_factor));
  // Until an optimizer has been seen, the method keeps an array for the momentum that may come.
  const bool is_decided = record.applied || (is_scaled && record.has_none);
  if (!accumulates && !may_be_undone && !is_decided) return;
  const auto momentum = static_cast<float>(applied.momentum);
  tensors_->state().adjust(coder->name(),
                           {
                               .accumulates = accumulates,
                               .momentum = is_decided ? std::optional(momentum) : std::nullopt,
                               .nesterov = applied.nesterov,
                               .may_be_undone = may_be_undone,
                           });
}

void Momenta::set_delays(std::span<const LossyDelay> delays) {
  for (Record& record : records_) record.delay = 0;
  for (const LossyDelay& delay : delays) {
    const std::optional<std::size_t> t = tensors_->find(delay.name);
    if (!t) continue;
    records_[*t].delay = delay.steps;
    records_[*t].compensates = delay.compensate;
  }
}

double Momenta::delay_to_compensate(std::size_t t, const Optimizer& optimizer) const {
  const Record& record = records_[t];
  if (record.delay == 0) return 0;
  const double beta = optimizer.momentum;
  // SGD loses too little without compensation for a warning.
  if (optimizer.kind == OptimizerKind::sgd || optimizer.kind == OptimizerKind::like_sgd)
    return record.compensates && beta > 0 && beta < 1 ? record.delay : 0;
  const bool is_adam = optimizer.kind == OptimizerKind::adam;
  if (is_adam && record.compensates) return record.delay;
  if (beta > 0.5 && beta <= record.delay / (record.delay + 1)) {
    advice_->warn(formatted(
        "error feedback delays gradients, and the momentum of {} delays them again, which can cost "
        "much accuracy. {}, or silence this with delay=ignore",
        optimizer.name,
        is_adam ? "Add delay=compensate to the method's parameters"
                : "Only torch.optim's SGD, Adam and AdamW can be compensated; lower its momentum"));
  }
  return 0;
}

void Momenta::save(History& history) const {
  for (std::size_t t = 0; t < records_.size(); ++t)
    if (const std::optional<Override>& applied = records_[t].applied)
      history.momentum[(*tensors_)[t].name] = {applied->momentum, applied->nesterov};
}

void Momenta::load(const History& history) {
  for (Record& record : records_) {
    record = {.applied = {}, .bound = record.bound};
    if (record.bound == Bound::adam) record.applied = kMomentumOff;
  }
  for (const auto& [name, saved] : history.momentum)
    if (const auto t = tensors_->find(name))
      records_[*t].applied = Override{.momentum = saved.first, .nesterov = saved.second};
}

}  // namespace gradwire::training
