// NVML for devices without NVLink. The handle of a device is the number of its PCI bus.
#include <cstdlib>
#include <cstring>

#include "device.h"
#include "functions.h"

namespace cuda_on_cpu {
namespace {

int not_supported() { return 3; }

int handle_by_bus_id(const char* id, long* out) {
  return give(out, std::strtol(std::strchr(id, ':') + 1, nullptr, 16));
}

int compute_capability(long /*device*/, int* major, int* minor) {
  give(major, kComputeCapability);
  return give(minor, 0);
}

}  // namespace

Functions nvml_functions() {
  return {
      {"nvmlInit", succeed},
      {"nvmlErrorString", [] { return "not supported without a GPU"; }},
      {"nvmlDeviceGetCount", [](int* out) { return give(out, kDeviceCount); }},
      {"nvmlDeviceGetIndex", [](int bus, int* out) { return give(out, bus - kFirstBus); }},
      {"nvmlDeviceGetHandleByIndex", [](int i, long* out) { return give(out, kFirstBus + i); }},
      {"nvmlDeviceGetHandleByPciBusId", handle_by_bus_id},
      {"nvmlDeviceGetCudaComputeCapability", compute_capability},
      {"nvmlDeviceGetP2PStatus", [](long, long, int, int* out) { return give(out, 0); }},
      {"nvmlDeviceGetFieldValues", not_supported},
      {"nvmlDeviceGetGpuFabricInfoV", not_supported},
      {"nvmlDeviceGetNvLinkCapability", not_supported},
      {"nvmlDeviceGetNvLinkState", not_supported},
      {"nvmlDeviceGetPlatformInfo", not_supported},
      {"nvmlSystemGetConfComputeSettings", not_supported},
      {"nvmlSystemGetConfComputeState", not_supported},
  };
}

}  // namespace cuda_on_cpu
