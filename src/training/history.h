// What a Loop has learned about a run, as checkpoints keep it. Its maps go by the tensors' names.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <string>
#include <utility>
#include <vector>

namespace gradwire::training {

template <typename T>
using ByName = std::map<std::string, T>;

struct History {
  bool sums_elsewhere = false;  ///< The loop hands cleared means back before its step.
  bool keeps_copies = false;    ///< The loop has discarded a pass.
  /// A hash of the norms of all means so far, which tells runs apart. It is 0 if it is unknown.
  std::uint64_t trace = 0;
  /// The momentum that the method applies for an optimizer, and Nesterov's flag.
  ByName<std::pair<double, bool>> momentum;

  ByName<std::vector<double>> sizes;  ///< These are the recent norms of this rank's gradients.
  /// Releases up to 0.7 saved a spike before they cut it, and had no `sizes`.
  bool has_uncut_spike = false;

  // See Clipping.
  bool is_spike = false;
  std::vector<double> norms;
  ByName<std::vector<double>> ratios;
  ByName<double> cuts;

  ByName<std::array<double, 6>> trials;  ///< See Stalls.
  std::array<double, 9> scale{};         ///< See ScaleChanges.
  double best_ratio = 0;                 ///< See OutcomeCheck.
};

}  // namespace gradwire::training
