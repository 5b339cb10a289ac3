// Looks for signs of repeated values in a chunk, at a small fraction of the cost of coding it.
// It only decides whether zstd is tried, so a wrong answer costs time or size and nothing else.
#pragma once

#include "base/bytes.h"
#include "gradwire/dtype.h"

namespace gradwire::lossless {

enum class RepeatHint : std::uint8_t {
  none,
  values,  ///< Single values recur, or the dtype has no model of how often they do so by chance.
  copies,  ///< A sequence recurs.
};

/// A recurring -0.0 is a hint, because most pipelines store it whole. `skips_negative_zeros` is for
/// a tensor whose pipeline locates zeros of both signs.
RepeatHint probe_repeats(ByteSpan chunk, DType dtype, bool skips_negative_zeros = false);

}  // namespace gradwire::lossless
