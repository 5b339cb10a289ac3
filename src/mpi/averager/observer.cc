#include "mpi/averager/observer.h"

#include <numeric>

#include "base/fail.h"
#include "mpi/averager/elements.h"

namespace gradwire::mpi {
namespace {

/// All ranks have the same means, and their loops do the same with them.
const training::Maximum& without_communication() {
  static const training::Maximum maximum = [](std::vector<std::int64_t> own) { return own; };
  return maximum;
}

}  // namespace

Observer::Observer(const Layout& layout, const std::vector<std::size_t>& parameters,
                   training::Loop& loop)
    : layout_(&layout),
      parameters_(&parameters),
      loop_(&loop),
      tensors_(layout.parameters().size()),
      last_(parameters.size()) {
  for (std::size_t t = 0; t < parameters.size(); ++t) tensors_[parameters[t]] = t;
  loop.watch();
}

const ParameterInfo& Observer::info_of(std::size_t t) const {
  return layout_->parameters()[(*parameters_)[t]];
}

std::optional<std::size_t> Observer::checked(const SeenGradient& gradient) const {
  const std::size_t p = gradient.parameter;
  layout_->check_trained(p);
  const bool needs_values = gradient.exists && !(gradient.norm && gradient.values.empty());
  if (needs_values && gradient.values.size() != layout_->bytes_of(p)) {
    fail(ErrorKind::invalid_argument, "values: {} bytes given, but '{}' has {}",
         gradient.values.size(), layout_->parameters()[p].name, layout_->bytes_of(p));
  }
  return tensors_[p];
}

double Observer::size_of(std::size_t t, const SeenGradient& gradient) const {
  return gradient.norm ? *gradient.norm : norm_of(gradient.values, info_of(t).dtype);
}

std::vector<float> Observer::sample(std::size_t t, ByteSpan values) const {
  const DType dtype = info_of(t).dtype;
  const std::size_t elements = values.size() / element_size(dtype);
  return sample_of(values, dtype, training::Sums::stride(elements, parameters_->size()));
}

// --- between passes ----------------------------------------------------------------------------

void Observer::watch(std::span<const std::size_t> held) {
  training::Numbers tensors;
  for (const std::size_t p : held) {
    layout_->check_trained(p);
    if (const std::optional<std::size_t> t = tensors_[p]) tensors.push_back(*t);
  }
  loop_->hold(tensors);
  is_watching_ = true;
}

bool Observer::is_awaited(std::size_t parameter) const {
  const std::optional<std::size_t> t = tensors_[parameter];
  // A further pass may have filled a gradient that the first look has found cleared.
  return t && loop_->is_pending(*t) && (!has_looked_ || carried_.contains(*t));
}

std::vector<training::Sight> Observer::sights_of(std::span<const SeenGradient> gradients) const {
  std::vector<training::Sight> sights;
  for (const SeenGradient& gradient : gradients) {
    const std::optional<std::size_t> t = checked(gradient);
    if (!t || !is_awaited(gradient.parameter)) continue;
    const auto size = gradient.exists ? std::optional(size_of(*t, gradient)) : std::nullopt;
    sights.push_back({
        .tensor = *t,
        .size = size,
        .has_moved = gradient.has_moved,
        .is_probe = gradient.is_probe,
    });
  }
  return sights;
}

std::vector<SeenGradient> Observer::note_left(std::span<const SeenGradient> gradients) {
  const std::vector<training::Sight> sights = sights_of(gradients);
  for (const std::size_t t : loop_->look(sights))
    loop_->note_cleared(t, std::exchange(last_[t], {}));
  std::map<std::size_t, ByteSpan> values;
  for (const SeenGradient& gradient : gradients) values[gradient.parameter] = gradient.values;
  std::vector<SeenGradient> awaited;
  for (const auto& [t, size, has_moved, is_probe] : sights) {
    awaited.push_back({
        .parameter = (*parameters_)[t],
        .exists = size.has_value(),
        .norm = size,
        .has_moved = has_moved,
        .is_probe = is_probe,
    });
    const ByteSpan own = values[(*parameters_)[t]];
    if (size.value_or(0) == 0) {
      carried_.erase(t);
    } else {
      carried_.try_emplace(t, own.begin(), own.end());
    }
  }
  has_looked_ = true;
  return awaited;
}

std::vector<Observer::Applied> Observer::note_applied(std::span<const SeenGradient> gradients) {
  std::vector<Applied> applied;
  for (const SeenGradient& gradient : gradients) {
    checked(gradient);
    applied.push_back({.parameter = gradient.parameter, .exists = gradient.exists, .sample = {}});
  }
  apply(applied, gradients);
  return applied;
}

void Observer::apply(std::vector<Applied>& gradients, std::span<const SeenGradient> seen) {
  training::Numbers given;
  training::Numbers missing;
  std::vector<std::size_t> places(parameters_->size());
  for (std::size_t i = 0; i < gradients.size(); ++i) {
    const std::optional<std::size_t> t = tensors_.at(gradients[i].parameter);
    if (!t) continue;
    (gradients[i].exists ? given : missing).push_back(*t);
    places[*t] = i;
  }
  const training::Numbers stepping = loop_->begin_step(given, missing);
  std::vector<training::Sums::Sample> samples;
  for (const std::size_t t : loop_->cleared(stepping)) {
    Applied& gradient = gradients[places[t]];
    if (!seen.empty()) gradient.sample = sample(t, seen[places[t]].values);
    samples.push_back({.tensor = t, .applied = gradient.sample, .last = last_[t]});
  }
  loop_->note_sums(samples);
  training::Norms norms;
  for (const std::size_t t : stepping) {
    carried_.erase(t);
    if (!loop_->has_state()) continue;
    Applied& gradient = gradients[places[t]];
    if (!seen.empty()) gradient.norm = size_of(t, seen[places[t]]);
    norms.emplace_back(t, gradient.norm);
  }
  loop_->note_applied(norms);
  if (is_watching_) loop_->end_step();  // Otherwise the loop may still call `discard`.
}

void Observer::discard() {
  loop_->discard(loop_->pending());
  carried_.clear();
}

// --- a pass ------------------------------------------------------------------------------------

void Observer::begin_pass(std::optional<double> loss_scale) {
  if (!is_watching_) {
    training::Numbers all(parameters_->size());
    std::iota(all.begin(), all.end(), std::size_t{0});
    loop_->begin_step(all, {});
    loop_->end_step();
  }
  accumulating_ =
      loop_->settle(without_communication(), /*views_differ=*/false, loss_scale.has_value());
  std::erase_if(carried_, [this](const auto& own) { return !accumulating_.contains(own.first); });
  loop_->begin_pass(accumulating_, loss_scale.has_value(), loss_scale.value_or(0),
                    without_communication());
}

void Observer::remove_carried(std::size_t t, std::span<std::uint8_t> gradient) const {
  const auto found = carried_.find(t);
  if (found == carried_.end()) return;
  if (const bool has_overflowed = accumulating_.at(t); has_overflowed) {
    std::ranges::fill(gradient, 0);
  } else {
    add_elements(found->second, -1, info_of(t).dtype, gradient);
  }
}

void Observer::add_carried(std::size_t t, std::span<std::uint8_t> mean) const {
  if (const auto found = carried_.find(t); found != carried_.end())
    add_elements(found->second, 1, info_of(t).dtype, mean);
}

void Observer::end_pass(std::span<std::uint8_t> buffer, const training::Numbers& inexact,
                        double loss_scale) {
  forget_gradients();
  if (!is_watching_ || !loop_->has_state()) return;
  const auto values_of = [&](std::size_t t) { return layout_->part_of(buffer, (*parameters_)[t]); };
  training::Norms measured;
  for (const std::size_t t : inexact)
    measured.emplace_back(t, norm_of(values_of(t), info_of(t).dtype) / loss_scale);
  loop_->note_measured(measured);
  for (std::size_t t = 0; t < last_.size(); ++t) last_[t] = sample(t, values_of(t));
}

void Observer::forget_gradients() {
  carried_.clear();
  has_looked_ = false;
}

}  // namespace gradwire::mpi
