// Residuals of a sample, counted.
// In: the place of each nonzero element's residual (stages/predict/residuals.h).
// Out: how often each residual occurs, and the windows that hold most of them.
// Assumes: all places have the same `half`.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace gradwire::lossless {

/// Neighbouring residuals that have symbols: the first, and how many elements lie outside.
struct Window {
  std::int32_t first;
  std::uint64_t outside;
};

class ResidualCounts {
 public:
  /// Counts anew. Takes time and memory by how far residuals lie apart, not by `half`.
  template <typename Word>
  void count(std::span<const Word> places, std::int32_t half);

  std::uint64_t coded() const noexcept { return coded_; }
  /// How often residual d occurs with a flip.
  std::uint32_t operator()(std::int64_t d, unsigned flip) const noexcept {
    const std::int64_t at = 2 * (d - least_) + flip;
    return at < 0 || at >= std::ssize(places_) ? 0 : places_[static_cast<std::size_t>(at)];
  }

  /// The window of `size` residuals with most weight, the highest of equals: the largest values of
  /// small tensors are more alike than their smallest, so that one prebuilt table fits many.
  Window best_window(unsigned size) const;
  Window window_at(std::int32_t first, unsigned size) const;

 private:
  template <typename Word>
  void count_places(std::span<const Word> places, Word first);

  std::vector<std::uint32_t> places_;     ///< by place, from that of the least residual on
  std::vector<std::uint32_t> residuals_;  ///< by d - least, both flips together
  std::int32_t least_ = 0;                ///< residual that occurs
  std::uint64_t coded_ = 0;
};

}  // namespace gradwire::lossless
