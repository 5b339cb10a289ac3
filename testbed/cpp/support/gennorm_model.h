// Codes without tables: how likely each symbol is under a generalised normal distribution.
// In: levels and a model; or counts of symbols.
// Out: integer weights, the same on every CPU, for entropy/code_lengths.h; bits.
// Assumes: levels ascend and are symmetric.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <numbers>
#include <numeric>
#include <span>
#include <vector>

#include "base/numeric/portable_math.h"
#include "methods/gennorm/distribution.h"
#include "methods/gennorm/gennorm.h"
#include "support/gennorm_decoder.h"

namespace gradwire::lossy {

inline constexpr std::uint64_t kModelTotal = 1u << 24;

/// A distribution of values in units of the levels' scale, and how many zeros there are besides.
struct ValueModel {
  double beta = 2;
  double spread = 1;             ///< root mean square of what is not zero
  double zeros = 0;              ///< share of exact zeros
  double minus = 0.5;            ///< share of negative ones of the others
  double minus_beta = beta;      ///< of the negative ones
  double minus_spread = spread;  ///< of the negative ones
};
/// Throws corrupt if no sender makes this model.
ValueModel value_model(const GennormModel& model);

/// Weights of the symbols, 1 to about kModelTotal, their sum kModelTotal and some 2 a level.
std::vector<std::uint64_t> symbol_weights(std::span<const float> levels, const ValueModel& model);

using Counts = std::vector<std::uint64_t>;
/// Symbols are below `alphabet`.
Counts count_symbols(std::span<const std::uint8_t> symbols, unsigned alphabet);

/// Bits a symbol by the counts' own shares: the least that any code of single symbols takes. 0 for
/// none.
double entropy_bits(std::span<const std::uint64_t> counts) noexcept;

/// Bits a symbol of an ideal code for these weights, none of which is 0.
double coded_bits(std::span<const std::uint64_t> counts,
                  std::span<const std::uint64_t> weights) noexcept;

/// Sets `minus` by the counts, and moves all else that is for the code by a search to where it
/// costs less: what moments do not fit, such as values of several scales, or signs that differ in
/// more than their number, as behind dead units. Takes the time of some hundred symbol_weights.
void refine_model(std::span<const float> levels, std::span<const std::uint64_t> counts,
                  GennormModel& model);

namespace {

inline double to_bits(double nats) noexcept { return nats / std::numbers::ln2; }

inline double sum_of(std::span<const std::uint64_t> numbers) noexcept {
  return static_cast<double>(std::accumulate(numbers.begin(), numbers.end(), std::uint64_t{0}));
}

inline std::uint64_t to_weight(double probability) noexcept {
  return static_cast<std::uint64_t>(probability * static_cast<double>(kModelTotal) + 0.5) + 1;
}

/// Where a search for a better model is, in steps from where it began.
struct Place {
  int row = 0, spread = 0, zeros = 0;
  int minus_row = 0, minus_wider = 0;
};
/// Each is tried forwards and backwards. Rows of both signs move together, as spreads do, or those
/// of one sign; a spread may go the other way to keep what lies near zero.
constexpr Place kMoves[] = {{1, 0, 0, 1, 0}, {0, 1, 0, 0, 0}, {1, -1, 0, 1, 0}, {0, 0, 1, 0, 0},
                            {0, 0, 0, 1, 0}, {0, 0, 0, 0, 1}, {0, 0, 0, 1, -1}, {0, 1, 0, 0, -1}};

inline Place moved(const Place& place, const Place& move, int step) noexcept {
  return {place.row + move.row * step, place.spread + move.spread * step,
          place.zeros + move.zeros * step, place.minus_row + move.minus_row * step,
          place.minus_wider + move.minus_wider * step};
}

inline std::uint8_t row_at(int row) noexcept {
  return static_cast<std::uint8_t>(std::clamp(row, 0, static_cast<int>(kBetaRows) - 1));
}

inline GennormModel at_place(const Place& place, const GennormModel& base) noexcept {
  constexpr int kZerosStep = 128;
  GennormModel model = base;
  model.code_row = row_at(base.code_row + place.row);
  model.minus_row = row_at(base.minus_row + place.minus_row);
  model.zeros =
      static_cast<std::uint16_t>(std::clamp(base.zeros + place.zeros * kZerosStep, 0, 65535));
  const int spread = std::clamp(place.spread, -64, 64);
  model.spread = static_cast<float>(double{base.spread} * power(2, spread / 16.0));
  model.minus_wider =
      static_cast<std::int8_t>(std::clamp(base.minus_wider + place.minus_wider, -127, 127));
  return model;
}

inline std::uint8_t minus_share(std::span<const std::uint64_t> counts, const GennormModel& model) {
  const std::size_t n = counts.size();
  const double minus = sum_of(counts.first(n / 2));
  const double others = n % 2 == 1 ? minus + sum_of(counts.last(n / 2))
                                   : sum_of(counts) * (1 - model.zeros / 65535.0);
  if (!(others > 0)) return 128;
  return static_cast<std::uint8_t>(std::min(256 * minus / others + 0.5, 255.0));
}

/// How likely a magnitude goes to each level from the middle one on; levels are symmetric.
inline std::vector<double> cells_of(std::span<const float> levels, double beta, double spread) {
  const std::size_t half = levels.size() / 2;
  const double alpha = spread * unit_alpha(beta);
  std::vector<double> cells(levels.size() - half);
  double from = 0;
  for (std::size_t i = half; i < levels.size(); ++i) {
    const double to = i + 1 == levels.size()
                          ? std::numeric_limits<double>::infinity()
                          : 0.5 * (double{levels[i]} + double{levels[i + 1]}) / alpha;
    cells[i - half] = part_of_moment(beta, 0, from, to);
    from = to;
  }
  return cells;
}

}  // namespace

inline ValueModel value_model(const GennormModel& model) {
  check_model(model);
  return {.beta = beta_of_row(model.code_row),
          .spread = double{model.spread},
          .zeros = model.zeros / 65535.0,
          .minus = model.minus / 256.0,
          .minus_beta = beta_of_row(model.minus_row),
          .minus_spread = double{model.spread} * power(2, model.minus_wider / 16.0)};
}

inline std::vector<std::uint64_t> symbol_weights(std::span<const float> levels,
                                                 const ValueModel& model) {
  const std::size_t n = levels.size();
  const std::size_t half = n / 2;
  const std::vector<double> plus = cells_of(levels, model.beta, model.spread);
  const std::vector<double> minus = cells_of(levels, model.minus_beta, model.minus_spread);
  const double positive = (1 - model.zeros) * (1 - model.minus);
  const double negative = (1 - model.zeros) * model.minus;
  std::vector<std::uint64_t> weights(n);
  for (std::size_t i = half; i < n; ++i) {
    double above = positive * plus[i - half] + (i == half ? model.zeros : 0);
    const double below = negative * minus[i - half];
    if (n - 1 - i == i)
      above += below;  // the level is zero
    else
      weights[n - 1 - i] = to_weight(below);
    weights[i] = to_weight(above);
  }
  return weights;
}

inline Counts count_symbols(std::span<const std::uint8_t> symbols, unsigned alphabet) {
  Counts counts(alphabet);
  for (const std::uint8_t symbol : symbols) ++counts[symbol];
  return counts;
}

inline double entropy_bits(std::span<const std::uint64_t> counts) noexcept {
  const double total = sum_of(counts);
  double nats = 0;
  for (const std::uint64_t count : counts) {
    const auto times = static_cast<double>(count);
    if (count != 0) nats += times * natural_log(total / times);
  }
  return total == 0 ? 0 : to_bits(nats / total);
}

inline double coded_bits(std::span<const std::uint64_t> counts,
                         std::span<const std::uint64_t> weights) noexcept {
  const double total = sum_of(counts);
  const double all = sum_of(weights);
  double nats = 0;
  for (std::size_t i = 0; i < counts.size(); ++i)
    nats += static_cast<double>(counts[i]) * natural_log(all / static_cast<double>(weights[i]));
  return total == 0 ? 0 : to_bits(nats / total);
}

inline void refine_model(std::span<const float> levels, std::span<const std::uint64_t> counts,
                         GennormModel& model) {
  if (sum_of(counts) == 0) return;
  GennormModel base = model;
  base.minus = minus_share(counts, model);
  const auto bits_at = [&](const Place& place) {
    return coded_bits(counts, symbol_weights(levels, value_model(at_place(place, base))));
  };
  Place at;
  double least = bits_at(at);
  for (int step = 8; step > 0; step /= 2) {
    for (bool better = true; better;) {
      better = false;
      for (const Place& move : kMoves) {
        for (const int way : {step, -step}) {
          const Place there = moved(at, move, way);
          const double bits = bits_at(there);
          if (!(bits < least)) continue;
          least = bits;
          at = there;
          better = true;
        }
      }
    }
  }
  model = at_place(at, base);
}

}  // namespace gradwire::lossy
