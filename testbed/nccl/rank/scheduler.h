#pragma once

#include <cstddef>
#include <limits>
#include <vector>

#include "communicator.h"

namespace cuda_on_cpu {

inline constexpr std::size_t kAllSlices = std::numeric_limits<std::size_t>::max();

/// Runs what the communicators have queued, concurrently. Throws if NCCL reports an error.
void run_kernels(const std::vector<Communicator*>& communicators,
                 std::size_t slice_limit = kAllSlices);

}  // namespace cuda_on_cpu
