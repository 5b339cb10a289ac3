#include "training/clipping.h"

#include <cmath>

namespace gradwire::training {
namespace {

/// Rounding alone does not change a ratio of norms by this factor.
constexpr double kRounding = 0.95;
constexpr double kFixedPoint = 0x1p60;

/// A ratio that is not exact varies between steps, so only a large change tells of clipping.
double cut_of(double ratio, const Recent& earlier, bool is_exact) {
  const double usual = earlier.median();
  const double limit = is_exact ? kRounding * earlier.largest() : usual / kSpike;
  return ratio < limit && usual > 0 ? std::min(ratio / usual, kRounding) : 1;
}

}  // namespace

void Clipping::begin_pass(const Flags& accumulates) {
  accumulates_ = false;
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Record& record = records_[t];
    if (!accumulates[t]) record.delivered.reset();
    accumulates_ |= record.delivered.value_or(0) != 0;
    record.measured.reset();
  }
}

void Clipping::note_mean(std::size_t t, double norm) {
  records_[t].delivered = records_[t].delivered.value_or(0) + norm;
}

double Clipping::total() const {
  double squares = 0;
  for (const Record& record : records_) squares += std::pow(record.delivered.value_or(0), 2);
  return std::sqrt(squares);
}

bool Clipping::sees_spike() const { return !norms_.empty() && total() > kSpike * norms_.median(); }

void Clipping::end_pass(const Spikes::Norms& incoming) {
  const double norm = total();
  if (norm > 0 && norm < HUGE_VAL) {
    if (accumulates_) norms_.pop(1);
    norms_.push(norm);
  }
  const double usual = std::max(norms_.lower_median(), incoming.usual);
  growth_ = incoming.usual > 0 ? incoming.incoming / incoming.usual : 1;
  visible_ = usual > 0 ? norm / usual : 1;
}

void Clipping::note_measured(const Norms& norms) {
  for (const auto& [t, norm] : norms) records_.at(t).measured = norm;
}

std::optional<Clipping::Step> Clipping::note_step(const Norms& applied, bool sums_elsewhere) {
  Step step;
  step.is_exact = !sums_elsewhere;
  Numbers known;
  double before = 0;
  for (const auto& [t, norm] : applied) {
    Record& record = records_.at(t);
    std::optional<double> delivered = std::exchange(record.delivered, {});
    if (record.measured) delivered = record.measured;
    if (!delivered) continue;
    known.push_back(t);
    // A gradient that was zeroed says nothing about clipping. A shard of zeros has no ratio, and
    // leaves the decision to the other ranks.
    if (norm == 0) continue;
    step.cuts.emplace_back(t, 1);
    step.is_exact &= !record.is_inexact || record.measured.has_value();
    before += *delivered * *delivered;
    step.applied += norm * norm;
  }
  step.applied = std::sqrt(step.applied);
  step.ratio = step.applied / std::sqrt(before);
  if (!std::isfinite(before) || !std::isfinite(step.ratio)) return std::nullopt;
  Recent& ratios = ratios_[known.front()];
  if (is_spike_ && !ratios.empty()) {
    const double cut = cut_of(step.ratio, ratios, step.is_exact);
    for (const std::size_t t : known) records_[t].cut = cut;
    for (auto& [t, own] : step.cuts) own = cut;
  } else {
    step.cuts.clear();
  }
  ratios.push(step.ratio);
  return step;
}

double Clipping::factor(double cut) const {
  return cut == 1 ? cut : std::min(cut, std::max(1.0, cut * visible_) / growth_);
}

Norms Clipping::take_cuts(const Maximum& maximum) {
  std::vector<std::int64_t> fixed;
  for (Record& record : records_) {
    const double cut = std::exchange(record.cut, {}).value_or(-1);
    if (is_spike_) fixed.push_back(static_cast<std::int64_t>(cut * kFixedPoint));
  }
  if (is_spike_) fixed = maximum(std::move(fixed));
  Norms cuts;
  for (std::size_t t = 0; t < fixed.size(); ++t) {
    const double cut = static_cast<double>(fixed[t]) / kFixedPoint;
    if (cut >= 0 && cut < 1) cuts.emplace_back(t, cut);
  }
  return cuts;
}

void Clipping::save(History& history) const {
  history.is_spike = is_spike_;
  history.norms = norms_.to_vector();
  for (const auto& [t, ratios] : ratios_) history.ratios[(*tensors_)[t].name] = ratios.to_vector();
  for (std::size_t t = 0; t < records_.size(); ++t)
    if (const std::optional<double> cut = records_[t].cut) history.cuts[(*tensors_)[t].name] = *cut;
}

void Clipping::load(const History& history) {
  is_spike_ = history.is_spike;
  norms_ = Recent(history.norms);
  for (const auto& [name, ratios] : history.ratios) {
    const std::optional<std::size_t> t = tensors_->find(name);
    for (const double ratio : ratios)
      if (t && std::isfinite(ratio)) ratios_[*t].push(ratio);
  }
  for (const auto& [name, cut] : history.cuts)
    if (const auto t = tensors_->find(name); t && cut >= 0 && cut <= 1) records_[*t].cut = cut;
}

}  // namespace gradwire::training
