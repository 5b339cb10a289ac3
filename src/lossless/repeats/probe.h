// Samples a tensor for signs of repeated values, at a small fraction of the cost of coding it.
// It only decides whether zstd is tried, so a wrong answer costs time or size and nothing else.
#pragma once

#include <vector>

#include "gradwire/compress.h"

namespace gradwire::lossless {

inline constexpr std::size_t kMinProbedBytes = 1024;

/// Both lists hold ascending byte offsets into the tensor.
struct RepeatHints {
  std::vector<std::size_t> copies;      ///< Each lies midway between two equal sequences.
  std::vector<std::size_t> few_values;  ///< Single values recur here.
};

/// The tensor has at least kMinProbedBytes, and takes `coded_bytes` without zstd.
RepeatHints probe_repeats(const TensorView& tensor, std::size_t coded_bytes);

}  // namespace gradwire::lossless
