#include "stand_ins.h"

#include <algorithm>
#include <charconv>
#include <cstdint>
#include <cstring>
#include <map>
#include <mutex>
#include <stdexcept>
#include <unistd.h>
#include <utility>

#include <sys/mman.h>

namespace nccl_on_cpu {
namespace {

constexpr int kSuccess = 0;
constexpr int kOutOfMemory = 2;
constexpr int kNvmlNotSupported = 3;
constexpr int kCudaVersion = 13000;
constexpr int kComputeCapability = 8;
constexpr int kGpusPerHost = 8;
constexpr int kFirstBus = 0x7f;  // The same as in topology.xml.

struct Device {
  int index = 0;
  std::mutex mutex;
  std::map<void*, std::size_t> allocations;
  std::vector<KernelArguments> launches;
};

Device& device() {
  static Device instance;
  return instance;
}

int succeed() { return kSuccess; }
int not_supported() { return kNvmlNotSupported; }
const char* error_string() { return "not supported without a GPU"; }

template <int kValue>
int give(int* out) {
  *out = kValue;
  return kSuccess;
}

template <int kValue>
int give_second(void* /*object*/, int* out) {
  return give<kValue>(out);
}

int give_handle(void** out) {
  *out = &device();
  return kSuccess;
}

int give_handle_second(void* /*key*/, void** out) { return give_handle(out); }

int allocate(void** out, std::size_t size) {
  size = std::max<std::size_t>(size, 1);
  *out = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (*out == MAP_FAILED) return kOutOfMemory;
  const std::scoped_lock lock(device().mutex);
  device().allocations[*out] = size;
  return kSuccess;
}

/// The addresses are never reused, so a plugin that touches a freed buffer crashes.
int release(void* memory) {
  const std::scoped_lock lock(device().mutex);
  if (const auto allocation = device().allocations.extract(memory)) {
    madvise(memory, allocation.mapped(), MADV_DONTNEED);
    mprotect(memory, allocation.mapped(), PROT_NONE);
  }
  return kSuccess;
}

int allocation_range(void** base, std::size_t* size, void* memory) {
  const std::scoped_lock lock(device().mutex);
  if (base != nullptr) *base = memory;
  *size = device().allocations.at(memory);
  return kSuccess;
}

int granularity(std::size_t* out) {
  *out = static_cast<std::size_t>(getpagesize());
  return kSuccess;
}

int copy(void* to, const void* from, std::size_t size) {
  std::memcpy(to, from, size);
  return kSuccess;
}

int fill(void* to, int value, std::size_t size) {
  std::memset(to, value, size);
  return kSuccess;
}

int device_pointer(void** out, void* host) {
  *out = host;
  return kSuccess;
}

/// Every optional feature, such as GPUDirect, is absent.
int attribute(int* out, int name) {
  constexpr int kComputeCapabilityMajor = 75;
  constexpr int kMaxSharedMemoryPerBlock = 97;
  *out = 0;
  if (name == kComputeCapabilityMajor) *out = kComputeCapability;
  if (name == kMaxSharedMemoryPerBlock) *out = 160 * 1024;
  return kSuccess;
}

int properties(void* out) {
  constexpr std::size_t kBytesInEveryVersion = 512;
  return fill(out, 0, kBytesInEveryVersion);
}

int bus_id(char* out) {
  char id[] = "0000:00:00.0";
  std::to_chars(&id[5], &id[7], kFirstBus + device().index, 16);
  return copy(out, id, sizeof id);
}

int gpu_index(void* /*device*/, int* out) {
  *out = device().index;
  return kSuccess;
}

int uuid(std::uint64_t* out) {
  out[0] = static_cast<std::uint64_t>(getpid());
  out[1] = 0;
  return kSuccess;
}

int compute_capability(void* /*device*/, int* major, int* minor) {
  *major = kComputeCapability;
  *minor = 0;
  return kSuccess;
}

int find_function(const char* name, void** out) {
  *out = stand_in(name);
  return kSuccess;
}

int find_entry_point(const char* name, void** out, std::uint64_t /*flags*/, int* status) {
  if (status != nullptr) *status = kSuccess;
  return find_function(name, out);
}

int find_entry_point_by_version(const char* name, void** out, int /*version*/, std::uint64_t flags,
                                int* status) {
  return find_entry_point(name, out, flags, status);
}

int record(const void* arguments, std::size_t size) {
  const auto* bytes = static_cast<const std::byte*>(arguments);
  const std::scoped_lock lock(device().mutex);
  device().launches.emplace_back(bytes, bytes + size);
  return kSuccess;
}

/// Since 2.22, NCCL passes one buffer. `extra` is {key, buffer, key, pointer to its size, end}.
int launch_with_buffer(void* /*config*/, void* /*kernel*/, void** /*arguments*/, void** extra) {
  return record(extra[1], *static_cast<std::size_t*>(extra[3]));
}

/// Earlier releases pass three arguments of 8 bytes.
int launch_with_list(void* /*config*/, void* /*kernel*/, std::uint64_t** arguments) {
  const std::uint64_t values[] = {*arguments[0], *arguments[1], *arguments[2]};
  return record(values, sizeof values);
}

/// The System V calling convention lets a stand-in omit the trailing parameters that it ignores.
template <class Function>
void* entry(Function* function) {
  return reinterpret_cast<void*>(function);
}

}  // namespace

void* stand_in(std::string_view name) {
  static const std::map<std::string_view, void*> functions{
      {"cudaMalloc", entry(allocate)},
      {"cudaMallocAsync", entry(allocate)},
      {"cudaMallocFromPoolAsync", entry(allocate)},
      {"cudaHostAlloc", entry(allocate)},
      {"cudaFree", entry(release)},
      {"cudaFreeHost", entry(release)},
      {"cudaMemcpy", entry(copy)},
      {"cudaMemcpyAsync", entry(copy)},
      {"cudaMemset", entry(fill)},
      {"cudaMemsetAsync", entry(fill)},
      {"cudaHostGetDevicePointer", entry(device_pointer)},
      {"cudaEventCreate", entry(give_handle)},
      {"cudaEventCreateWithFlags", entry(give_handle)},
      {"cudaStreamCreateWithFlags", entry(give_handle)},
      {"cudaMemPoolCreate", entry(give_handle)},
      {"cudaGetFuncBySymbol", entry(give_handle)},
      {"cudaStreamIsCapturing", entry(give_second<0>)},
      {"cudaStreamGetCaptureInfo", entry(give_second<0>)},
      {"cudaGetDevice", entry(give<0>)},
      {"cudaGetDeviceCount", entry(give<1>)},
      {"cudaDriverGetVersion", entry(give<kCudaVersion>)},
      {"cudaRuntimeGetVersion", entry(give<kCudaVersion>)},
      {"cudaDeviceGetAttribute", entry(attribute)},
      {"cudaGetDeviceProperties", entry(properties)},
      {"cudaDeviceGetPCIBusId", entry(bus_id)},
      {"cudaGetErrorString", entry(error_string)},
      {"cudaGetDriverEntryPoint", entry(find_entry_point)},
      {"cudaGetDriverEntryPointByVersion", entry(find_entry_point_by_version)},
      {"cudaLaunchKernelExC", entry(launch_with_list)},
      {"cuLaunchKernelEx", entry(launch_with_buffer)},
      {"cuGetProcAddress", entry(find_function)},
      {"cuDriverGetVersion", entry(give<kCudaVersion>)},
      {"cuDeviceGet", entry(give<0>)},
      {"cuDeviceGetAttribute", entry(give<0>)},
      {"cuDeviceGetUuid", entry(uuid)},
      {"cuMemAddressReserve", entry(allocate)},
      {"cuMemAddressFree", entry(release)},
      {"cuMemGetAddressRange", entry(allocation_range)},
      {"cuMemGetAllocationGranularity", entry(granularity)},
      {"nvmlInit", entry(succeed)},
      {"nvmlErrorString", entry(error_string)},
      {"nvmlDeviceGetCount", entry(give<kGpusPerHost>)},
      {"nvmlDeviceGetIndex", entry(gpu_index)},
      {"nvmlDeviceGetP2PStatus", entry(succeed)},
      {"nvmlDeviceGetHandleByIndex", entry(give_handle_second)},
      {"nvmlDeviceGetHandleByPciBusId", entry(give_handle_second)},
      {"nvmlDeviceGetCudaComputeCapability", entry(compute_capability)},
  };
  const auto found = functions.find(name.substr(0, name.find('_')));  // Drops suffixes such as _v2.
  if (found != functions.end()) return found->second;
  return entry(name.starts_with("nvml") ? not_supported : succeed);
}

void select_gpu(int index) {
  if (index < 0 || index >= kGpusPerHost) throw std::invalid_argument("a host has GPUs 0 to 7");
  device().index = index;
}

std::vector<KernelArguments> take_launches() {
  const std::scoped_lock lock(device().mutex);
  return std::exchange(device().launches, {});
}

}  // namespace nccl_on_cpu
