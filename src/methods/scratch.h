// Lets many states in one process take turns with memory. This header is not installed.
#pragma once

#include "gradwire/lossy.h"

namespace gradwire::lossy {

/// Frees the memory in which a state codes. Call it between the calls to the state, its buckets and
/// their exchanges; it changes no result.
void release_scratch(LossyState& state);

/// Has the means of the tensors that `add` has put into their residuals written to `memory`, so
/// that ranks which take turns and get equal means need only one copy. Call it between `add` and
/// `reduce_added`. The memory has the bucket's size, and lasts until `take_mean` has given all.
/// Throws the error for a gradient that the method has refused.
void share_means(LossyBucket& bucket, std::span<std::uint8_t> memory);

}  // namespace gradwire::lossy
