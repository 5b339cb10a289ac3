#include "device.h"

#include <atomic>
#include <charconv>
#include <cstring>
#include <unistd.h>
#include <utility>

#include "bytes.h"
#include "functions.h"

namespace cuda_on_cpu {
namespace {

constexpr int kCudaVersion = 13000;
constexpr int kMultiprocessors = 108;
constexpr std::size_t kDeviceBytes = 40UL << 30U;

struct ThreadState {
  int device = 0;
  int last_error = kSuccess;
  std::vector<int> pushed;
};

ThreadState& thread_state() {
  thread_local ThreadState state;
  return state;
}

std::atomic<bool>& has_context(int device) {
  static std::array<std::atomic<bool>, kDeviceCount> flags;
  return flags.at(static_cast<std::size_t>(device));
}

/// Every optional feature, such as GPUDirect, is absent. Only the odd devices have memory pools.
int attribute(int* out, int name, int device) {
  constexpr int kHasMemoryPools = 115;
  if (name == kHasMemoryPools) return give(out, device % 2);
  constexpr int kMultiprocessorCount = 16;
  constexpr int kComputeCapabilityMajor = 75;
  constexpr int kMaxSharedMemoryPerBlock = 97;
  if (name == kMultiprocessorCount) return give(out, kMultiprocessors);
  if (name == kComputeCapabilityMajor) return give(out, kComputeCapability);
  return give(out, name == kMaxSharedMemoryPerBlock ? 160 * 1024 : 0);
}

/// The offsets are those of cudaDeviceProp in CUDA 13.
int properties(Address out) {
  constexpr std::size_t kSize = 1008;
  constexpr std::size_t kMemory = 288;
  constexpr std::size_t kWarpSize = 308;
  constexpr std::size_t kMajor = 360;
  constexpr std::size_t kMultiprocessorCount = 384;
  constexpr char kName[] = "CUDA stand-in";
  std::memset(out, 0, kSize);
  std::memcpy(out, kName, sizeof kName);
  field<std::size_t>(out, kMemory) = kDeviceBytes;
  field<int>(out, kWarpSize) = 32;
  field<int>(out, kMajor) = kComputeCapability;
  field<int>(out, kMultiprocessorCount) = kMultiprocessors;
  return kSuccess;
}

int bus_id(char* out, int /*size*/, int device) {
  char id[] = "0000:00:00.0";
  std::to_chars(&id[5], &id[7], kFirstBus + device, 16);
  std::memcpy(out, id, sizeof id);
  return kSuccess;
}

int uuid(std::array<int, 4>* out, int device) { return give(out, {getpid(), device}); }

int memory_info(std::size_t* free_bytes, std::size_t* total_bytes) {
  give(free_bytes, kDeviceBytes);
  return give(total_bytes, kDeviceBytes);
}

const char* error_string(int error) {
  if (error == kOutOfMemory) return "out of memory";
  if (error == kInvalidDevice) return "invalid device ordinal";
  return error == kNotReady ? "device not ready" : "no error";
}

int cuda_version(int* out) { return give(out, kCudaVersion); }
int current_device(int* out) { return give(out, thread_state().device); }

int retain_context(void** out, int device) {
  return device < 0 || device >= kDeviceCount ? kInvalidDevice : give(out, &has_context(device));
}

int push_context(std::atomic<bool>* context) {
  thread_state().pushed.push_back(thread_state().device);
  return set_device(static_cast<int>(context - &has_context(0)));
}

int pop_context() {
  thread_state().device = thread_state().pushed.back();
  thread_state().pushed.pop_back();
  return kSuccess;
}

}  // namespace

// PyTorch looks for these two in libcuda.so.1, which is therefore the name of this library.
// NOLINTBEGIN(readability-identifier-naming)
extern "C" int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  give(flags, 0);
  return give(is_active, has_context(device) ? 1 : 0);
}

extern "C" int cuCtxGetCurrent(void** out) {
  return give(out, &has_context(thread_state().device));
}
// NOLINTEND(readability-identifier-naming)

int set_device(int index) {
  if (index < 0 || index >= kDeviceCount) return report(kInvalidDevice);
  thread_state().device = index;
  use_device();
  return kSuccess;
}

int use_device() {
  has_context(thread_state().device) = true;
  return thread_state().device;
}

int report(int error) { return thread_state().last_error = error; }

Functions device_functions() {
  return {
      {"cudaSetDevice", set_device},
      {"cudaGetDevice", current_device},
      {"cudaGetDeviceCount", [](int* out) { return give(out, kDeviceCount); }},
      {"cudaGetDeviceProperties", properties},
      {"cudaDeviceGetAttribute", attribute},
      {"cudaDeviceGetPCIBusId", bus_id},
      {"cudaDeviceCanAccessPeer", [](int* out) { return give(out, 0); }},
      {"cudaMemGetInfo", memory_info},
      {"cudaDriverGetVersion", cuda_version},
      {"cudaRuntimeGetVersion", cuda_version},
      {"cudaGetLastError", [] { return std::exchange(thread_state().last_error, kSuccess); }},
      {"cudaPeekAtLastError", [] { return thread_state().last_error; }},
      {"cudaGetErrorString", error_string},
      {"cudaGetErrorName", error_string},
      {"cuInit", succeed},
      {"cuLogsRegisterCallback", succeed},
      {"cuLogsUnregisterCallback", succeed},
      {"cuDeviceGetCliqueCount", [](int* out) { return give(out, 0); }},
      {"cuDriverGetVersion", cuda_version},
      {"cuDeviceGet", [](int* out, int index) { return give(out, index); }},
      {"cuDeviceGetAttribute", attribute},
      {"cuDeviceGetUuid", uuid},
      {"cuDevicePrimaryCtxGetState", cuDevicePrimaryCtxGetState},
      {"cuCtxGetCurrent", cuCtxGetCurrent},
      {"cuDevicePrimaryCtxRetain", retain_context},
      {"cuCtxPushCurrent", push_context},
      {"cuCtxPopCurrent", pop_context},
      {
          "cuGetErrorString",
          [](int error, const char** out) { return give(out, error_string(error)); },
      },
      {"cuCtxGetDevice", current_device},
  };
}

}  // namespace cuda_on_cpu
