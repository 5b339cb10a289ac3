// Turns the arguments of a launch into work for the CPU. Their format is private to each release.
#pragma once

#include "block.h"
#include "collective.h"
#include "library.h"
#include "stand_ins.h"

namespace nccl_on_cpu {

/// One ring all-reduce.
Kernel kernel_of_2_18(KernelArguments& arguments, const Collective& call);

/// One collective, or a group of sends and receives, which ignores `call`. It also serves 2.32.
Kernel kernel_of_2_30(const Library& nccl, KernelArguments& arguments, const Collective& call);

}  // namespace nccl_on_cpu
