// A first look at a float tensor: zeros, dead lines, and bits in use.
// In: a tensor and a view.
// Out: counts and grids.
// Assumes: n > 0.
#pragma once

#include <vector>

#include "lossless/chunk/plan.h"
#include "lossless/chunk/sample.h"

namespace gradwire::lossless {

/// Means of log2 |x| a row and a column, in sixteenths of an octave.
struct ScaleMeans {
  std::vector<std::int32_t> rows, columns;
};

struct Survey {
  std::uint64_t zeros = 0;
  unsigned fraction_bits = 0;  ///< that any element uses
  ScaleMeans means;            ///< by survey_matrix, where no element is zero
};

template <typename Word>
Survey survey_tensor(const TensorView& tensor, int threads);
/// The means as well, in the same pass over memory.
template <typename Word>
Survey survey_matrix(const TensorView& tensor, std::uint64_t columns, int threads);

/// Flags rows and columns without a non-zero element, where that pays.
template <typename Word>
void find_dead_lines(const TensorView& tensor, std::uint64_t columns, int threads,
                     predict::Grid& grid);

/// How many of the tensor's zeros lie in no dead line.
std::uint64_t scattered_zeros(const predict::Grid& dead, const frame::TensorHeader& header,
                              std::uint64_t zeros);

/// Means of the elements that are not zero. `dead` has the tensor's dead lines, if they are known.
template <typename Word>
ScaleMeans fit_scales(const TensorView& tensor, const frame::TensorHeader& header,
                      std::uint64_t columns, std::uint64_t zeros, const predict::Grid& dead,
                      int threads);
inline constexpr unsigned kHalfOctave = 3;  ///< in sixteenths, as a power of two
inline constexpr unsigned kQuarterOctave = 2;
/// The means in steps of 2^units_log2 sixteenths.
void quantise_scales(const ScaleMeans& means, unsigned units_log2, predict::Grid& grid);

/// Fits a sign a row and a sign a column whose product is most often the element's sign; false
/// where they cannot pay. The dead rows of `grid` are not read.
template <typename Word>
bool fit_signs(const TensorView& tensor, std::uint64_t columns, std::uint64_t zeros, int threads,
               predict::Grid& grid);

}  // namespace gradwire::lossless
