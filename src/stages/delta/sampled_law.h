// Laws for a tensor that has changed nearly everywhere, fitted to a small sample of its elements.
//
// Such a tensor has weights that cross zero, whose steps are thousands of times the others. They
// would dominate the mean that fit_law goes by, so this fit uses a histogram. It also weighs time,
// because each question is another pass over the changes.
#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "stages/delta/law.h"

namespace gradwire::delta {

/// The sizes of a class's steps, including 0. Large sizes share buckets.
class SizeHistogram {
 public:
  void note(std::uint64_t size);
  bool is_empty() const noexcept { return buckets_.empty(); }
  /// Returns a law that can code any step of elements with `width` bits.
  Law fit(unsigned width) const;

 private:
  struct Bucket {
    std::uint64_t count = 0;
    double sum = 0;
  };
  std::vector<Bucket> buckets_;
};

/// The mean bits that a step of each size takes under a law with a rest.
class SizeCosts {
 public:
  SizeCosts(const Law& law, unsigned width) noexcept;
  double operator()(std::uint64_t size) const noexcept;

 private:
  std::array<double, kMaxDepth + 2> without_rest_{};  ///< by size, up to `least_`
  unsigned least_, rest_bits_, width_;
};

}  // namespace gradwire::delta
