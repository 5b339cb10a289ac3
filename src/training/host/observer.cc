#include "training/host/observer.h"

#include <numeric>

#include "base/fail.h"
#include "training/elements.h"

namespace gradwire::training::host {

/// The gradients must outlive it.
class Observer::HostProbe final : public Probe {
 public:
  HostProbe(const Observer& observer, std::span<const SeenGradient> gradients,
            double loss_scale = 1)
      : observer_(&observer), gradients_(observer.parameters_->size()), loss_scale_(loss_scale) {
    for (const SeenGradient& gradient : gradients)
      if (const std::optional<std::size_t> t = observer.checked(gradient))
        gradients_[*t] = &gradient;
  }

  /// It is null for a tensor that was not given.
  const SeenGradient* gradient(std::size_t t) const { return gradients_[t]; }
  /// Returns what `sights` has found.
  const std::vector<Sight>& seen() const noexcept { return seen_; }

  std::vector<Sight> sights(const Numbers& tensors) override {
    for (const std::size_t t : tensors) {
      const SeenGradient* const own = gradients_[t];
      if (own == nullptr || !observer_->is_awaited(own->parameter)) continue;
      seen_.push_back({
          .tensor = t,
          .size = own->exists ? std::optional(size_of(t)) : std::nullopt,
          .has_stepped = own->has_stepped,
      });
    }
    return seen_;
  }

  Later<Norms> norms(const Numbers& tensors) override {
    Norms norms;
    for (const std::size_t t : tensors) norms.emplace_back(t, size_of(t) / loss_scale_);
    return [found = std::move(norms)] { return found; };
  }

  Later<Samples> samples(const Numbers& tensors) override {
    Samples samples;
    for (const std::size_t t : tensors) {
      const ByteSpan values = gradients_[t]->values;
      const DType dtype = observer_->info_of(t).dtype;
      const std::size_t elements = values.size() / element_size(dtype);
      samples[t] = sample_of(values, dtype, Sums::stride(elements, gradients_.size()));
    }
    return [found = std::move(samples)] { return found; };
  }

  bool is_immediate() const override { return true; }

 private:
  double size_of(std::size_t t) const {
    const SeenGradient& own = *gradients_[t];
    return own.norm ? *own.norm : norm_of(own.values, observer_->info_of(t).dtype);
  }

  const Observer* observer_;
  std::vector<const SeenGradient*> gradients_;
  double loss_scale_;
  std::vector<Sight> seen_;
};

Observer::Observer(const Layout& layout, const std::vector<std::size_t>& parameters, Loop& loop)
    : layout_(&layout),
      parameters_(&parameters),
      loop_(&loop),
      tensors_(layout.parameters().size()),
      is_pending_(parameters.size()) {
  for (std::size_t t = 0; t < parameters.size(); ++t) tensors_[parameters[t]] = t;
  loop.describe(Fact::watched, {});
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

void Observer::find_pending() {
  is_pending_.assign(is_pending_.size(), false);
  for (const std::size_t t : loop_->status().pending) is_pending_[t] = true;
}

// --- between passes ----------------------------------------------------------------------------

void Observer::watch(std::span<const std::size_t> held) {
  Numbers tensors;
  for (const std::size_t p : held) {
    layout_->check_trained(p);
    if (const std::optional<std::size_t> t = tensors_[p]) tensors.push_back(*t);
  }
  loop_->describe(Fact::held, tensors);
  is_watching_ = true;
}

bool Observer::is_awaited(std::size_t parameter) const {
  const std::optional<std::size_t> t = tensors_[parameter];
  // A further pass may have filled a gradient that the first look has found cleared.
  return t && is_pending_[*t] && (!has_looked_ || carried_.contains(*t));
}

void Observer::note_left(std::span<const SeenGradient> gradients) {
  HostProbe probe(*this, gradients);
  loop_->before_pass(probe);
  for (const Sight& sight : probe.seen()) {
    const ByteSpan values = probe.gradient(sight.tensor)->values;
    if (sight.size.value_or(0) == 0) {
      carried_.erase(sight.tensor);
    } else {
      carried_.try_emplace(sight.tensor, values.begin(), values.end());
    }
  }
  has_looked_ = true;
}

void Observer::note_applied(std::span<const SeenGradient> gradients) {
  HostProbe probe(*this, gradients);
  Numbers given;
  Numbers missing;
  for (const SeenGradient& gradient : gradients)
    if (const std::optional<std::size_t> t = tensors_[gradient.parameter])
      (gradient.exists ? given : missing).push_back(*t);
  for (const std::size_t t : loop_->before_step(given, missing, &probe)) carried_.erase(t);
  if (is_watching_) loop_->after_step();  // Otherwise the loop may still call `discard`.
  find_pending();
}

void Observer::discard() {
  loop_->discard(loop_->status().pending);
  carried_.clear();
  find_pending();
}

std::unique_ptr<Settlement> Observer::save(std::span<const SeenGradient> left) const {
  HostProbe probe(*this, left);
  return loop_->save(&probe);
}

std::optional<double> Observer::follow(ByteSpan journal) {
  const std::optional<double> loss_scale = loop_->follow(journal);
  forget_gradients();  // What this rank has seen of its own says nothing about the others' loop.
  return loss_scale;
}

// --- a pass ------------------------------------------------------------------------------------

void Observer::assume_step() {
  if (is_watching_) return;
  Numbers all(parameters_->size());
  std::iota(all.begin(), all.end(), std::size_t{0});
  loop_->before_step(all, {}, nullptr);
  loop_->after_step();
}

Pass Observer::begin_pass(std::optional<double> loss_scale) {
  // All ranks have the same means, and their loops do the same with them.
  const auto without_communication = [](std::vector<std::int64_t> own) { return own; };
  Pass pass = loop_->begin_pass({.maximum = without_communication, .loss_scale = loss_scale});
  std::erase_if(carried_,
                [&](const auto& own) { return !pass.accumulating().contains(own.first); });
  return pass;
}

std::vector<Carried> Observer::carried(const Bucket& bucket) const {
  std::vector<Carried> means;
  for (const std::size_t p : bucket.parameters) {
    const auto found = carried_.find(tensors_[p].value_or(SIZE_MAX));
    if (found == carried_.end()) continue;
    const std::size_t first = (layout_->offset(p) - bucket.offset) / element_size(bucket.dtype);
    means.push_back(
        {.tensor = found->first, .first = first, .dtype = bucket.dtype, .bytes = found->second});
  }
  return means;
}

void Observer::end_pass(std::span<std::uint8_t> buffer, double loss_scale) {
  forget_gradients();
  if (!is_watching_) return;
  std::vector<SeenGradient> means;
  means.reserve(parameters_->size());
  for (const std::size_t p : *parameters_)
    means.push_back({.parameter = p, .values = layout_->part_of(buffer, p)});
  HostProbe probe(*this, means, loss_scale);
  loop_->after_pass(probe);
}

void Observer::forget_gradients() {
  carried_.clear();
  has_looked_ = false;
  find_pending();
}

}  // namespace gradwire::training::host
