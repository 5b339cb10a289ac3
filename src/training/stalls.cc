#include "training/stalls.h"

#include <bit>
#include <cmath>

#include "base/hash.h"

namespace gradwire::training {
namespace {

/// The first trial follows so many discards of large means.
constexpr double kStallPatience = 6;
/// This replaces it after a trial has made the loop step.
constexpr double kShortStallPatience = 2;

using Fields = std::array<double, 6>;

}  // namespace

double Stalls::patience_of(const Series& series) {
  return series.ended_at != 0 ? kShortStallPatience : kStallPatience;
}

/// Each further trial of a series waits half as long again, and halves once more.
std::optional<Trial> Stalls::trial_of(const Series& series) {
  double due = patience_of(series);
  if (series.large < due) return std::nullopt;
  double share = 0.5;
  while (series.habit + due < series.discards) {
    due = std::floor(due * 3 / 2);
    share /= 2;
  }
  if (series.habit + due > series.discards) return std::nullopt;
  const bool has_other_length = series.ended_at != 0 && series.ended_at != series.discards;
  return Trial{.share = share, .drops_rest = series.has_limit != 0 || has_other_length};
}

Stalls::Series Stalls::after_step(const Series& series, double norm) {
  if (const std::optional<Trial> trial = trial_of(series)) {
    if (!trial->drops_rest && series.ended_at != 0)
      return {.applied = norm, .habit = series.discards};
    return {
        .applied = norm,
        .habit = series.habit,
        .ended_at = series.discards,
        .has_limit = trial->drops_rest ? 1.0 : 0.0,
    };
  }
  const double habit = series.discards != 0 ? std::max(series.habit, series.discards) : 0;
  const bool has_ignored_trial = series.large > series.habit + patience_of(series);
  if (has_ignored_trial) return {.applied = norm, .habit = habit};
  return {
      .applied = norm,
      .habit = habit,
      .ended_at = series.ended_at,
      .has_limit = series.has_limit,
  };
}

Stalls::Series& Stalls::series_of(std::size_t t) {
  std::optional<Series>& series = series_[t];
  return series ? *series : series.emplace(Series{.applied = has_residuals_ ? 0 : HUGE_VAL});
}

std::optional<Trial> Stalls::trial(std::size_t t) const {
  const std::optional<Series>& series = series_[t];
  return series ? trial_of(*series) : std::nullopt;
}

void Stalls::note_applied(const Norms& norms) {
  for (const auto& [t, norm] : norms) series_of(t) = after_step(series_of(t), norm);
}

void Stalls::note_discarded(const Norms& norms) {
  double squares = 0;
  double applied_squares = 0;
  for (const auto& [t, norm] : norms) {
    squares += norm * norm;
    applied_squares += std::pow(series_of(t).applied, 2);
  }
  for (const auto& [t, norm] : norms) {
    Series& series = series_of(t);
    series.large = squares > applied_squares || trial_of(series) ? series.large + 1 : 0;
    ++series.discards;
  }
}

std::int64_t Stalls::checksum() const {
  std::uint64_t sum = 0;
  for (const std::optional<Series>& series : series_)
    if (series) sum += hash64(bytes_of(std::bit_cast<Fields>(*series)));
  return static_cast<std::int64_t>(sum >> 2U);
}

void Stalls::save(History& history) const {
  for (std::size_t t = 0; t < series_.size(); ++t)
    if (const std::optional<Series>& series = series_[t])
      history.trials[(*tensors_)[t].name] = std::bit_cast<Fields>(*series);
}

void Stalls::load(const History& history) {
  for (const auto& [name, fields] : history.trials)
    if (const auto t = tensors_->find(name)) series_[*t] = std::bit_cast<Series>(fields);
}

}  // namespace gradwire::training
