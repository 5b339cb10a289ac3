// Turns the arguments of a launch into work for the CPU. Their format is private to each release.
#pragma once

#include "cuda/runtime/library.h"
#include "kernel.h"

namespace cuda_on_cpu {

/// Only a single sum with a ring all-reduce is implemented.
Kernel kernel_of_2_18(Address arguments);

/// `version` is that of a release 2.28, 2.29, 2.30 or 2.32, such as 23007.
Kernel kernel_of_2_30(const Library& nccl, int version, Address arguments);

}  // namespace cuda_on_cpu
