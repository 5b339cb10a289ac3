// CUDA and NVML for one imaginary sm_80 device whose memory is the host's. Streams and events are
// always idle, and a launch only records the kernel's arguments.
#pragma once

#include <cstddef>
#include <string_view>
#include <vector>

namespace nccl_on_cpu {

/// The replacement for a function of the CUDA runtime, the CUDA driver or NVML. Most CUDA
/// functions just succeed, and most NVML functions report that they are not supported.
void* stand_in(std::string_view name);

/// Chooses which of the eight GPUs in topology.xml the process sees. The default is 0.
void select_gpu(int index);

using KernelArguments = std::vector<std::byte>;

/// The arguments of the kernels that NCCL has launched since the last call.
std::vector<KernelArguments> take_launches();

}  // namespace nccl_on_cpu
