// Top-k values have random signs and a different scale in each tensor, which no short code can
// represent. The leader therefore sends both, and a network of version 2 codes what remains.
#pragma once

#include <span>
#include <vector>

#include "base/bytes.h"

namespace gradwire::lossy {

class Alignment {
 public:
  /// Appends a tensor with `count` selected values, at least one.
  void add_tensor(std::size_t count);
  /// Takes the signs of the leader's values, and their root mean square per tensor.
  void fit(std::span<const float> values);

  std::size_t bytes() const noexcept;
  void write(ByteWriter& out) const;
  /// Throws corrupt or truncated.
  void read(ByteReader& in);

  /// Divides by the signed scales and clamps. A tensor whose scale is 0 gets zeros.
  void normalise(std::span<float> values) const noexcept;
  void restore(std::span<float> values) const noexcept;

 private:
  std::vector<std::size_t> counts_;
  std::vector<float> units_;  ///< the signed scale of each value
};

/// The factor a that minimises |target - a * basis|, or 0 if there is no finite one.
float least_squares_gain(std::span<const float> target, std::span<const float> basis) noexcept;

/// Divides the values by their largest magnitude, unless they are all zero.
void scale_to_unit_peak(std::span<float> values) noexcept;

/// Rounds to 4 significant bits. That error is far below the one of a code of a quarter of the
/// length, and the remaining zero bits cost next to nothing to send.
float coarsened(float value) noexcept;

}  // namespace gradwire::lossy
