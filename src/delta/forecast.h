// What can be known of a delta without writing it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "delta/body.h"

namespace gradwire::delta {

/// A sample has a piece of neighbouring elements from each of many equal parts of the tensor.
struct Sampling {
  std::size_t least_elements;  ///< of a tensor that is sampled
  std::size_t elements_per_piece, least_pieces, most_pieces;
};

/// This is enough to see that a delta is far too large.
inline constexpr Sampling kRoughSampling{
    .least_elements = 4096,
    .elements_per_piece = 4096,
    .least_pieces = 96,
    .most_pieces = 2048,
};
/// This is enough to fit the rules. For smaller tensors, write_body's fit gives shorter ones.
inline constexpr Sampling kFineSampling{
    .least_elements = 32768,
    .elements_per_piece = 256,
    .least_pieces = 1024,
    .most_pieces = 8192,
};

struct Forecast {
  double bytes = 0;  ///< of the delta
  double error = 0;  ///< the standard error of that, which is large if the tensor's rows differ
  Rules rules;       ///< to write the delta with, as Versions::shared_rules

  /// Whether the delta probably saves next to nothing, and surely less than 2%.
  bool is_no_gain_over(std::size_t exact_bytes) const noexcept {
    const auto exact = static_cast<double>(exact_bytes);
    return bytes >= 0.992 * exact && bytes - 2 * error >= 0.98 * exact;
  }
};

/// Takes a sample from all along the tensor. Returns nothing if the tensor is small or less than
/// half of its elements have changed, since its delta is then cheap to make.
std::optional<Forecast> forecast_dense(const Versions& versions, const Sampling& sampling);

/// Returns how many elements differ.
std::uint64_t count_changes(const Versions& versions, int threads);

}  // namespace gradwire::delta
