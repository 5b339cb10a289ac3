// Turns the arguments of a launch into work for the CPU. Their format is private to each release.
#pragma once

#include "cuda/runtime/library.h"
#include "kernel.h"

namespace cuda_on_cpu {

/// Only a single sum with a ring all-reduce is implemented.
Kernel kernel_of_2_18(Address arguments);

/// `release` is 230 or 232.
Kernel kernel_of_2_30(const Library& nccl, int release, Address arguments);

}  // namespace cuda_on_cpu
