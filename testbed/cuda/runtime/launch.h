// The launches of NCCL's kernels, which normally run on their streams.
#pragma once

#include <deque>
#include <string>

#include "cuda/kernels/kernel.h"
#include "library.h"

namespace cuda_on_cpu {

/// Loads the one release of NCCL whose kernels this process runs.
const Library& load_nccl(const std::string& path);

/// Makes later launches go into this queue instead of a stream, for a caller that runs kernels
/// slice by slice.
void divert_launches(std::deque<Kernel>* queue);

}  // namespace cuda_on_cpu
