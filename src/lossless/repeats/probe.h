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

RepeatHint probe_repeats(ByteSpan chunk, DType dtype);

}  // namespace gradwire::lossless
