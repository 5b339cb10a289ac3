#include "stages/gennorm/likelihood.h"

#include <algorithm>
#include <numbers>
#include <vector>

#include "base/numeric/portable_math.h"

namespace gradwire::gennorm {
namespace {

/// For a given beta, the best alpha has a closed form: alpha^beta = beta * mean(|x|^beta). So the
/// search is over beta alone. Magnitudes are in units of the largest, so that no power overflows.
class ProfileLikelihood {
 public:
  explicit ProfileLikelihood(std::span<const Magnitude> magnitudes)
      : magnitudes_(magnitudes), unit_(magnitudes.back().value) {
    logs_.reserve(magnitudes.size());
    for (const Magnitude& magnitude : magnitudes) {
      logs_.push_back(natural_log(magnitude.value / unit_));
      total_ += magnitude.count;
    }
  }

  double alpha(double beta) const { return unit_ * exponential(log_alpha(beta)); }

  /// Returns minus the mean log-likelihood, up to a constant.
  double cost(double beta) const {
    return log_alpha(beta) - natural_log(beta) + log_gamma(1 / beta) + 1 / beta;
  }

 private:
  double log_alpha(double beta) const {
    double sum = 0;
    for (std::size_t i = 0; i < logs_.size(); ++i)
      sum += magnitudes_[i].count * exponential(beta * logs_[i]);
    return natural_log(beta * sum / total_) / beta;
  }

  std::span<const Magnitude> magnitudes_;
  double unit_;
  double total_ = 0;
  std::vector<double> logs_;
};

struct Trial {
  double beta;
  double cost;
};

/// Tries every half octave, which includes the Laplace and the normal distribution.
Trial best_on_grid(const ProfileLikelihood& likelihood) {
  constexpr unsigned kRowsPerStep = 8;
  Trial best{.beta = kLeastBeta, .cost = likelihood.cost(kLeastBeta)};
  for (unsigned row = kRowsPerStep; row < kBetaRows; row += kRowsPerStep) {
    const double beta = beta_of_row(row);
    if (const double cost = likelihood.cost(beta); cost < best.cost)
      best = {.beta = beta, .cost = cost};
  }
  return best;
}

/// This is a golden-section search between the grid's neighbors of `best`.
Trial refined(const ProfileLikelihood& likelihood, Trial best) {
  constexpr int kSteps = 28;  // They leave beta uncertain by about one part in a million.
  constexpr double kSection = 2 - std::numbers::phi;
  double low = std::max(kLeastBeta, best.beta / std::numbers::sqrt2);
  double high = std::min(kMostBeta, best.beta * std::numbers::sqrt2);
  for (int step = 0; step < kSteps; ++step) {
    const bool goes_up = high - best.beta > best.beta - low;
    const double beta = best.beta + kSection * ((goes_up ? high : low) - best.beta);
    if (const double cost = likelihood.cost(beta); cost < best.cost) {
      (goes_up ? low : high) = best.beta;
      best = {.beta = beta, .cost = cost};
    } else {
      (goes_up ? high : low) = beta;
    }
  }
  return best;
}

}  // namespace

Gennorm most_likely(std::span<const Magnitude> magnitudes) {
  const ProfileLikelihood likelihood(magnitudes);
  const double beta = refined(likelihood, best_on_grid(likelihood)).beta;
  return {.beta = beta, .alpha = likelihood.alpha(beta)};
}

}  // namespace gradwire::gennorm
