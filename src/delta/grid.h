// Grids: the numbers of a float dtype that are multiples of a power of two, and steps from one to
// another (docs/spec/format.md 12.6).
// In: bits of elements; how far an element may be from what is sent of it.
// Out: points, and the elements that are sent.
// Assumes: a dtype that is_float holds for.
#pragma once

#include <span>
#include <type_traits>
#include <vector>

#include "base/bytes.h"
#include "gradwire/dtype.h"
#include "stages/delta/order.h"

namespace gradwire::delta {

/// What the field `grid` can be; 1 would make every number a point.
inline constexpr unsigned kAllNumbers = 1;
unsigned largest_grid(DType dtype) noexcept;

/// The widest grid whose points lie at most twice `error` apart, so that every finite number is
/// within `error` of one; kAllNumbers where the dtype's own lie further apart. error: above 0.
unsigned grid_within(DType dtype, double error) noexcept;

/// The power of two whose multiples are points.
int grid_exponent(DType dtype, unsigned field) noexcept;

/// Bits are those of an element, in the low bits of a word.
class Grid {
 public:
  /// field: kAllNumbers (which `nearest` alone takes) to largest_grid(dtype).
  Grid(DType dtype, unsigned field) noexcept;

  /// The point nearest to an element; infinities and NaNs are points themselves.
  std::uint64_t nearest(std::uint64_t bits) const noexcept;
  /// The shortest step that leads from an element to a point that is another one. It fits the
  /// element's width, as there are fewer points than numbers.
  std::int64_t step(std::uint64_t from, std::uint64_t point) const noexcept;
  /// Where any step but 0 leads.
  std::uint64_t move(std::uint64_t from, std::int64_t step) const noexcept;

 private:
  /// Points at or below an element, and at or above it: numbers in ascending order, from 0.
  struct Neighbours {
    std::uint64_t below, above;
  };
  Neighbours neighbours(std::uint64_t bits) const noexcept;
  std::uint64_t bits_at(std::uint64_t number) const noexcept;
  std::uint64_t magnitude_at(std::uint64_t number) const noexcept;

  unsigned fraction_bits_, field_;
  std::uint64_t sign_;     ///< the element's sign bit
  std::uint64_t skipped_;  ///< magnitudes that lie between points, or as many
  std::uint64_t half_;     ///< points from +0.0 on
};

/// Steps on the grid as steps of the dtype's own numbers, which stages/delta codes: what differs
/// becomes the element that is so many numbers away. All that differs must be points.
template <typename Word>
void count_points(const Grid& grid, std::span<const Word> reference, std::span<const Word> result,
                  std::vector<Word>& counted) {
  counted.assign(reference.begin(), reference.end());
  for (std::size_t i = 0; i < counted.size(); ++i) {
    if (result[i] == reference[i]) continue;
    const auto step = static_cast<Word>(grid.step(reference[i], result[i]));
    counted[i] = ordered(static_cast<Word>(ordered(reference[i], true) + step), true);
  }
}

/// The inverse, in place of what was counted. Returns how many elements differ.
template <typename Word>
std::uint32_t restore_points(const Grid& grid, std::span<const Word> reference,
                             std::span<Word> elements) noexcept {
  std::uint32_t changed = 0;
  for (std::size_t i = 0; i < elements.size(); ++i) {
    if (elements[i] == reference[i]) continue;
    const auto step = static_cast<std::make_signed_t<Word>>(ordered(elements[i], true) -
                                                            ordered(reference[i], true));
    elements[i] = static_cast<Word>(grid.move(reference[i], step));
    changed += elements[i] != reference[i];
  }
  return changed;
}

/// What is sent of a tensor with an error of at most `error`: the reference's element where that is
/// no further away, else the nearest point of grid_within. The three have the same size.
void settle(DType dtype, ByteSpan reference, ByteSpan tensor, double error, int threads,
            std::span<std::uint8_t> result);

}  // namespace gradwire::delta
