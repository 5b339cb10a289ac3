// The driver's modules. The only one is gradwire's, whose kernels run from their own source.
#include <cstdlib>

#include "functions.h"
#include "simt/warp.h"
#include "stream.h"

namespace cuda_on_cpu {
namespace {

/// With CUDA_ON_CPU_NO_KERNELS set, the device is of a kind for which a module has no code.
int load_module(const void** out, const void* image) {
  constexpr int kNoBinaryForGpu = 209;
  constexpr std::uint32_t kFatBinary = 0xba55ed50;
  if (*static_cast<const std::uint32_t*>(image) != kFatBinary) fail("a module is no fat binary");
  // NOLINTNEXTLINE(concurrency-mt-unsafe)
  return std::getenv("CUDA_ON_CPU_NO_KERNELS") != nullptr ? kNoBinaryForGpu : give(out, image);
}

/// A function's handle is its name, which is a literal of the caller.
int find_function(const char** out, void* /*module*/, const char* name) {
  constexpr std::string_view kPrefix = "gradwire_";
  if (!std::string_view(name).starts_with(kPrefix)) fail(std::string("unknown kernel ") + name);
  return give(out, name + kPrefix.size());
}

int launch_function(const char* name, unsigned blocks, unsigned /*y*/, unsigned /*z*/,
                    unsigned /*lanes*/, unsigned /*y*/, unsigned /*z*/, unsigned /*shared_bytes*/,
                    void* stream, void** arguments) {
  const auto seed = static_cast<std::uint32_t>(++counts().own_kernels);
  ++counts().kernels;
  Stream::of(stream).launch_kernel(simt_on_cpu::prepare(name, blocks, arguments[0], seed));
  return kSuccess;
}

}  // namespace

Functions module_functions() {
  return {
      {"cuModuleLoadData", load_module},
      {"cuModuleGetFunction", find_function},
      {"cuLaunchKernel", launch_function},
  };
}

}  // namespace cuda_on_cpu
