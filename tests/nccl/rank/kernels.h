// Turns the arguments of a launch into work for the CPU. Their format is private to each release.
#pragma once

#include "block.h"
#include "data_type.h"
#include "library.h"
#include "stand_ins.h"

namespace nccl_on_cpu {

/// One ring all-reduce in place.
Kernel kernel_of_2_18(KernelArguments& arguments, const DataType& type);

/// One ring all-reduce in place, or a group of sends and receives. It also serves 2.32.
Kernel kernel_of_2_30(const Library& nccl, KernelArguments& arguments, const DataType& type);

}  // namespace nccl_on_cpu
