#include "training/sums.h"

#include <algorithm>
#include <array>
#include <cmath>

#include "base/numeric/magnitude.h"

namespace gradwire::training {
namespace {

/// About so many elements of a model are compared.
constexpr std::size_t kSampledElements = std::size_t{1} << 18U;
/// A tensor contributes at least so many, if it has them.
constexpr std::size_t kLeastSampled = 1024;
/// Cleared means count if b is at least this share of a.
constexpr double kLeastWeight = 0.05;
/// Noise does not move b so far.
constexpr double kStandardErrors = 5;
/// Rounding to bfloat16 changes less than this share of a squared norm.
constexpr double kParallel = 1e-4;

constexpr std::size_t kApplied = 0;
constexpr std::size_t kLast = 1;
constexpr std::size_t kCleared = 2;
using Products = std::array<std::array<double, 3>, 3>;

struct Fit {
  Products total{};
  Products rest{};  ///< These belong to the parts that are orthogonal to the last mean.
  double freedom = -1;
  /// Clipping, masking and unscaling leave each element between zero and its earlier value.
  bool has_grown = false;
};

void add_to_fit(const Sums::Sample& sample, std::span<const float> cleared, Fit& fit) {
  Products own{};
  for (std::size_t k = 0; k < cleared.size(); ++k) {
    const double last = sample.last.empty() ? 0 : sample.last[k];
    const std::array<double, 3> row{sample.applied[k], last, cleared[k]};
    fit.has_grown |= row[kApplied] > std::max(last, 0.0) || row[kApplied] < std::min(last, 0.0);
    for (std::size_t i = 0; i < 3; ++i)
      for (std::size_t j = 0; j < 3; ++j) own[i][j] += row[i] * row[j];
  }
  const double squares = own[kLast][kLast];
  for (std::size_t i = 0; i < 3; ++i) {
    for (std::size_t j = 0; j < 3; ++j) {
      fit.total[i][j] += own[i][j];
      fit.rest[i][j] += own[i][j] - (squares > 0 ? own[kLast][i] * own[kLast][j] / squares : 0);
    }
  }
  fit.freedom += static_cast<double>(cleared.size()) - 1;
}

Inclusion inclusion_of(const Fit& fit) {
  const auto& [total, rest, freedom, has_grown] = fit;
  if (total[kCleared][kCleared] == 0) return Inclusion::unknown;
  if (!has_grown) return Inclusion::excluded;
  if (rest[kCleared][kCleared] < kParallel * total[kCleared][kCleared]) {
    // Only the size of the addition can tell.
    const double added = total[kApplied][kCleared] - total[kLast][kCleared];
    return added > total[kCleared][kCleared] / 2 ? Inclusion::included : Inclusion::excluded;
  }
  if (freedom < 1) return Inclusion::unknown;
  const double b = rest[kApplied][kCleared] / rest[kCleared][kCleared];
  const double along_last = std::abs(total[kApplied][kLast] - b * total[kLast][kCleared]);
  const double a = total[kLast][kLast] > 0 ? along_last / total[kLast][kLast] : 1;
  const double unexplained = std::max(rest[kApplied][kApplied] - b * rest[kApplied][kCleared], 0.0);
  const double margin =
      kStandardErrors * std::sqrt(unexplained / freedom / rest[kCleared][kCleared]);
  if (b - margin > kLeastWeight * a) return Inclusion::included;
  return b + margin < a ? Inclusion::excluded : Inclusion::unknown;
}

}  // namespace

std::size_t Sums::stride(std::size_t elements, std::size_t tensors) {
  const std::size_t length =
      std::max(kSampledElements / std::max<std::size_t>(tensors, 1), kLeastSampled);
  return (std::max<std::size_t>(elements / length, 1) - 1) | 1U;
}

void Sums::note_cleared(std::size_t t, std::span<const float> sample) {
  std::vector<float>& sums = cleared_[t];
  sums.resize(sample.size());
  std::ranges::transform(sums, sample, sums.begin(), std::plus());
}

Inclusion Sums::judge(std::span<const Sample> step) const {
  Fit fit;
  for (const Sample& sample : step) {
    const auto found = cleared_.find(sample.tensor);
    if (found == cleared_.end()) continue;
    const std::vector<float>& cleared = found->second;
    const bool fits = sample.applied.size() == cleared.size() &&
                      (sample.last.empty() || sample.last.size() == cleared.size());
    const bool is_finite =
        all_finite(sample.applied) && all_finite(sample.last) && all_finite(cleared);
    if (fits && is_finite && std::ranges::any_of(sample.applied, [](float v) { return v != 0; }))
      add_to_fit(sample, cleared, fit);
  }
  return inclusion_of(fit);
}

}  // namespace gradwire::training
