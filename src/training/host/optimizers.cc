#include "training/host/optimizers.h"

#include "training/delay.h"

namespace gradwire::training::host {
namespace {

training::Optimizer optimizer_of(const OptimizerSettings& settings) {
  using Kind = Optimizer::Kind;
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

void put_flag(ByteWriter& out, bool flag) { out.u8(flag ? 1 : 0); }
bool get_flag(ByteReader& in) { return in.u8("flag") != 0; }
void put_number(ByteWriter& out, double value) { out.u64(std::bit_cast<std::uint64_t>(value)); }
double get_number(ByteReader& in) { return std::bit_cast<double>(in.u64("number")); }

template <typename Value>
void put_optional(ByteWriter& out, std::optional<Value> value) {
  put_flag(out, value.has_value());
  if (value) out.u64(std::bit_cast<std::uint64_t>(*value));
}

template <typename Value>
std::optional<Value> get_optional(ByteReader& in) {
  if (!get_flag(in)) return std::nullopt;
  return std::bit_cast<Value>(in.u64("value"));
}

OptimizerSettings get_settings(ByteReader& in) {
  const unsigned kind = in.u8("optimizer");
  if (kind == OptimizerSettings(SgdSettings()).index()) {
    return SgdSettings{
        .momentum = get_number(in),
        .dampening = get_number(in),
        .nesterov = get_flag(in),
        .has_stepped = get_flag(in),
    };
  }
  if (kind == OptimizerSettings(AdamSettings()).index()) {
    return AdamSettings{
        .beta1 = get_number(in),
        .beta2 = get_number(in),
        .steps = get_optional<std::uint64_t>(in),
    };
  }
  const ByteSpan name = in.bytes("name", in.varint("length"));
  return OtherOptimizer{.name = {name.begin(), name.end()}, .momentum = get_optional<double>(in)};
}

void put_settings(ByteWriter& out, const OptimizerSettings& settings) {
  out.u8(static_cast<std::uint8_t>(settings.index()));
  if (const auto* sgd = std::get_if<SgdSettings>(&settings)) {
    put_number(out, sgd->momentum);
    put_number(out, sgd->dampening);
    put_flag(out, sgd->nesterov);
    put_flag(out, sgd->has_stepped);
  } else if (const auto* adam = std::get_if<AdamSettings>(&settings)) {
    put_number(out, adam->beta1);
    put_number(out, adam->beta2);
    put_optional(out, adam->steps);
  } else {
    const auto& other = std::get<OtherOptimizer>(settings);
    out.varint(other.name.size());
    out.bytes(bytes_of(other.name));
    put_optional(out, other.momentum);
  }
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

void Optimizers::write(ByteWriter& out) const {
  for (const Record& record : records_) {
    const std::optional<OptimizerSettings>& settings = record.described->settings;
    put_flag(out, settings.has_value());
    if (settings) put_settings(out, *settings);
  }
}

void Optimizers::take(ByteReader& in) {
  for (std::size_t p = 0; p < records_.size(); ++p)
    if (get_flag(in)) set(get_settings(in), p);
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
    const std::function<void(const Numbers&, const Optimizer&)>& visit) const {
  const std::vector<std::size_t>& parameters = lossy.parameters();
  Numbers group;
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
  for_each_group(lossy, [&](const Numbers& tensors, const Optimizer& optimizer) {
    for (const std::size_t t : lossy.loop().describe(Fact::stepped_by, tensors, optimizer))
      records_[lossy.parameters()[t]].is_taken_over = true;
  });
}

void Optimizers::adapt(LossyMeans& lossy, const std::vector<bool>& is_used) {
  for_each_group(lossy, [&](const Numbers& tensors, const Optimizer& optimizer) {
    const auto [mean_factors, delays] = lossy.loop().adapt(tensors, tensors, optimizer);
    for (const auto& [t, factor] : mean_factors)
      records_[lossy.parameters()[t]].mean_factor = factor;
    for (const auto& [t, delay] : delays) records_[lossy.parameters()[t]].delay = delay;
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
    sgd.momentum = kLeastMomentum;
    sgd.nesterov = false;
  } else if (record.delay > 0 && sgd.momentum > 0 && sgd.momentum < 1) {
    std::tie(sgd.momentum, sgd.dampening) =
        compensated_sgd(sgd.momentum, sgd.dampening, record.delay);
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
        compensated_adam(adam.beta1, adam.beta2, adam.steps.value_or(steps), delay);
  }
  return adam;
}

}  // namespace gradwire::training::host
