// Force-including this header runs a CUDA C++ program on the stand-in, under a host compiler. Its
// kernels must be launched by cudaLaunchKernelEx, and their threads must be independent.
#pragma once

#include <cuda_runtime.h>
#include <functional>
#include <memory>

#include "cuda/runtime/pointer.h"

extern "C" void stand_in_load(const char* runtime, const char* nccl);

// NOLINTBEGIN(readability-identifier-naming,cppcoreguidelines-avoid-non-const-global-variables)
inline thread_local uint3 threadIdx, blockIdx;
// NOLINTEND(readability-identifier-naming,cppcoreguidelines-avoid-non-const-global-variables)

namespace cuda_on_cpu {

/// These name the libraries that the program is linked against.
[[gnu::constructor]] inline void load_into_program() {
  // NOLINTNEXTLINE(concurrency-mt-unsafe)
  stand_in_load(std::getenv("CUDA_ON_CPU_RUNTIME"), std::getenv("CUDA_ON_CPU_NCCL"));
}

template <class Value>
Value seen_from_host(Value value) {
  if constexpr (std::is_pointer_v<Value>) return reinterpret_cast<Value>(on_host(value));
  return value;
}

template <class Kernel, class... Arguments>
cudaError_t launch_on_host(const cudaLaunchConfig_t* config, Kernel kernel,
                           Arguments... arguments) {
  using Grid = std::function<void()>;
  const auto grid = [=, blocks = config->gridDim.x, threads = config->blockDim.x] {
    for (blockIdx.x = 0; blockIdx.x < blocks; ++blockIdx.x) {
      for (threadIdx.x = 0; threadIdx.x < threads; ++threadIdx.x)
        kernel(seen_from_host(arguments)...);
    }
  };
  const auto run = [](void* owned) { (*std::unique_ptr<Grid>(static_cast<Grid*>(owned)))(); };
  return cudaLaunchHostFunc(config->stream, run, new Grid(grid));
}

}  // namespace cuda_on_cpu

#define cudaLaunchKernelEx cuda_on_cpu::launch_on_host
