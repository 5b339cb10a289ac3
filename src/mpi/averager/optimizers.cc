#include "mpi/averager/optimizers.h"

#include "training/delay.h"

namespace gradwire::mpi {
namespace {

training::Optimizer optimizer_of(const OptimizerSettings& settings) {
  using Kind = training::Optimizer::Kind;
  if (const auto* sgd = std::get_if<SgdSettings>(&settings))
    return {.kind = Kind::sgd, .name = "SGD", .momentum = sgd->momentum, .nesterov = sgd->nesterov};
  if (const auto* adam = std::get_if<AdamSettings>(&settings)) {
    return {
        .kind = Kind::adam,
        .name = "Adam",
        .momentum = adam->beta1,
        .has_betas = true,
        .normalizes = true,
    };
  }
  const auto& other = std::get<OtherOptimizer>(settings);
  return {
      .kind = other.momentum ? Kind::other : Kind::unfamiliar,
      .name = other.name.empty() ? "an unknown optimizer" : other.name,
      .momentum = other.momentum.value_or(0),
      .normalizes = true,  // Without knowing, no warning blames the clipping.
  };
}

}  // namespace

Optimizers::Optimizers(std::size_t parameters) : records_(parameters) {
  const auto unknown = std::make_shared<const Description>(
      Description{.settings = {}, .optimizer = optimizer_of(OtherOptimizer())});
  for (Record& record : records_) record.described = unknown;
}

void Optimizers::set(const OptimizerSettings& settings, std::optional<std::size_t> parameter) {
  const auto described = std::make_shared<const Description>(
      Description{.settings = settings, .optimizer = optimizer_of(settings)});
  if (parameter) {
    records_[*parameter].described = described;
  } else {
    for (Record& record : records_) record.described = described;
  }
}

bool Optimizers::have_history() const {
  return std::ranges::any_of(records_, [](const Record& record) {
    const std::optional<OptimizerSettings>& settings = record.described->settings;
    if (!settings) return false;
    if (const auto* sgd = std::get_if<SgdSettings>(&*settings)) return sgd->has_stepped;
    const auto* adam = std::get_if<AdamSettings>(&*settings);
    return adam != nullptr && adam->steps.value_or(0) > 1;
  });
}

void Optimizers::for_each_group(
    const LossyMeans& lossy,
    const std::function<void(const training::Numbers&, const training::Optimizer&)>& visit) const {
  const std::vector<std::size_t>& parameters = lossy.parameters();
  training::Numbers group;
  for (std::size_t t = 0; t < parameters.size(); ++t) {
    const auto& described = records_[parameters[t]].described;
    group.push_back(t);
    if (t + 1 < parameters.size() && records_[parameters[t + 1]].described == described) continue;
    visit(group, described->optimizer);
    group.clear();
  }
}

void Optimizers::hand_over(LossyMeans& lossy) {
  reset();
  for_each_group(lossy,
                 [&](const training::Numbers& tensors, const training::Optimizer& optimizer) {
                   for (const std::size_t t : lossy.loop().hand_over(tensors, optimizer))
                     records_[lossy.parameters()[t]].is_taken_over = true;
                 });
}

void Optimizers::adapt(LossyMeans& lossy, const std::vector<bool>& is_used) {
  for_each_group(lossy,
                 [&](const training::Numbers& tensors, const training::Optimizer& optimizer) {
                   for (const auto& [t, factor] : lossy.loop().mean_factors(tensors))
                     records_[lossy.parameters()[t]].mean_factor = factor;
                   for (const auto& [t, delay] : lossy.loop().delays(tensors, optimizer))
                     records_[lossy.parameters()[t]].delay = delay;
                 });
  for (const std::size_t p : lossy.parameters()) {
    Record& record = records_[p];
    record.is_changed =
        is_used[p] && lossy.has_finite_means() && (record.is_taken_over || record.delay > 0);
    are_unread_ |= record.is_changed;
  }
}

void Optimizers::reset() {
  for (Record& record : records_) record = {.described = std::move(record.described)};
  are_unread_ = false;
}

template <typename Settings>
const Settings* Optimizers::read(std::size_t parameter) {
  const Record& record = records_[parameter];
  const std::optional<OptimizerSettings>& settings = record.described->settings;
  const Settings* const given = settings ? std::get_if<Settings>(&*settings) : nullptr;
  if (given != nullptr && record.is_changed) are_unread_ = false;
  return given;
}

std::optional<SgdSettings> Optimizers::sgd(std::size_t parameter) {
  const auto* given = read<SgdSettings>(parameter);
  if (given == nullptr) return std::nullopt;
  const Record& record = records_[parameter];
  SgdSettings sgd = *given;
  sgd.mean_is_velocity = record.is_taken_over;
  if (record.is_taken_over) {
    if (record.mean_factor == 1) return sgd;
    // The dampening undoes the mean's factor. It also gives the weight decay the whole weight that
    // it has under the momentum, at once, so that must not be spread over further steps.
    sgd.dampening = 1 - (1 - given->dampening) / record.mean_factor;
    sgd.momentum = training::kLeastMomentum;
    sgd.nesterov = false;
  } else if (record.delay > 0 && sgd.momentum > 0 && sgd.momentum < 1) {
    std::tie(sgd.momentum, sgd.dampening) =
        training::compensated_sgd(sgd.momentum, sgd.dampening, record.delay);
    sgd.nesterov = false;
  }
  return sgd;
}

std::optional<AdamSettings> Optimizers::adam(std::size_t parameter, std::uint64_t steps) {
  const auto* given = read<AdamSettings>(parameter);
  if (given == nullptr) return std::nullopt;
  AdamSettings adam = *given;
  if (const double delay = records_[parameter].delay; delay > 0) {
    std::tie(adam.beta1, adam.beta2) =
        training::compensated_adam(adam.beta1, adam.beta2, adam.steps.value_or(steps), delay);
  }
  return adam;
}

}  // namespace gradwire::mpi
