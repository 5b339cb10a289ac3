// The elements on which the pipelines' planners size their candidates.
#pragma once

#include <vector>

#include "base/simd/bitmap.h"
#include "gradwire/compress.h"

namespace gradwire::lossless {

/// Runs of elements that stand for the tensor; all of it when it is small.
template <typename Word>
struct Sample {
  /// Some 2 to 8 Ki elements that are not zero (an eighth of the tensor), in up to 8 runs cut at
  /// multiples of `group`.
  Sample(const TensorView& tensor, std::uint64_t zeros, std::uint64_t group);

  struct Run {
    std::uint64_t first;  ///< in the tensor
    std::size_t n;
  };
  std::vector<Run> runs;
  std::vector<Word> words;  ///< of all runs, one after the other
  Bitmap nonzero;           ///< This has a bit for each of the words.
};

}  // namespace gradwire::lossless
