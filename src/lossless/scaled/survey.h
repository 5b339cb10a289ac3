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
  /// Only survey_matrix finds these: the means of the nonzero elements of each row, those of each
  /// column less their rows', and the dead lines.
  ScaleMeans means;
  predict::Grid dead;
  bool is_balanced = false;  ///< balance_scales has run.
};

template <typename Word>
Survey survey_tensor(const TensorView& tensor, int threads);
/// The means as well, in the same pass over memory.
template <typename Word>
Survey survey_matrix(const TensorView& tensor, std::uint64_t columns, int threads);

/// Flags rows and columns without a non-zero element, where that pays. It reads the tensor only if
/// the survey has not found them.
template <typename Word>
void find_dead_lines(const TensorView& tensor, std::uint64_t columns, const Survey& survey,
                     int threads, predict::Grid& grid);

/// How many of the tensor's zeros lie in no dead line.
std::uint64_t scattered_zeros(const predict::Grid& dead, std::uint64_t rows, std::uint64_t columns,
                              std::uint64_t zeros);

/// Completes the survey's means. Scattered zeros make those of rows and columns depend on each
/// other, which takes another pass if there are many.
template <typename Word>
void balance_scales(const TensorView& tensor, std::uint64_t columns, int threads, Survey& survey);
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
