// Device memory, pinned memory and copies.
#include <cstring>
#include <map>
#include <unistd.h>

#include <sys/mman.h>

#include "bytes.h"
#include "device.h"
#include "functions.h"
#include "stream.h"

namespace cuda_on_cpu {
namespace {

/// The memory that a device can reach, by host address: its own, and pinned memory.
class Ranges {
 public:
  static Ranges& instance() {
    // NOLINTNEXTLINE(cppcoreguidelines-avoid-non-const-global-variables)
    static Ranges& ranges = *new Ranges;  // Threads use it while the process ends.
    return ranges;
  }

  void add(void* memory, std::size_t size) {
    const std::scoped_lock lock(mutex_);
    sizes_[on_host(memory)] = size;
  }

  std::size_t remove(void* memory) {
    const std::scoped_lock lock(mutex_);
    const auto range = sizes_.extract(on_host(memory));
    if (!range) fail("memory was released that CUDA has neither allocated nor registered");
    return range.mapped();
  }

  /// The result is empty for pageable memory.
  std::span<std::byte> around(const void* pointer) {
    const std::scoped_lock lock(mutex_);
    const auto found = sizes_.lower_bound(on_host(pointer));
    if (found == sizes_.end() || on_host(pointer) >= found->first + found->second) return {};
    return {found->first, found->second};
  }

 private:
  std::mutex mutex_;
  std::map<Address, std::size_t, std::greater<>> sizes_;
};

bool is_pageable(const void* pointer) { return Ranges::instance().around(pointer).empty(); }

int pin(void* memory, std::size_t size) {
  use_device();
  Ranges::instance().add(memory, size);
  return kSuccess;
}

int unpin(void* memory) {
  Ranges::instance().remove(memory);
  return kSuccess;
}

int allocate_pinned(void** out, std::size_t size) {
  size = std::max<std::size_t>(size, 1);
  *out = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  return *out == MAP_FAILED ? report(kOutOfMemory) : pin(*out, size);
}

int allocate_on_device(void** out, std::size_t size) {
  const int status = allocate_pinned(out, size);
  return status == kSuccess ? give(out, on_device(*out, use_device())) : status;
}

/// The addresses are never reused, so whoever touches freed memory crashes.
int release(void* memory) {
  const std::size_t size = Ranges::instance().remove(memory);
  madvise(on_host(memory), size, MADV_DONTNEED);
  mprotect(on_host(memory), size, PROT_NONE);
  return kSuccess;
}

int release_when_idle(void* memory) {
  use_device();
  if (memory == nullptr) return kSuccess;
  synchronize_device();
  return release(memory);
}

int release_in_stream(void* memory, void* stream) {
  if (memory != nullptr) Stream::of(stream).launch_or_run([=] { release(memory); });
  return kSuccess;
}

/// CUDA_ON_CPU_POOL_BYTES makes the device full beyond so many.
int allocate_from_pool(void** out, std::size_t size) {
  const char* const limit = std::getenv("CUDA_ON_CPU_POOL_BYTES");  // NOLINT(*-mt-unsafe)
  if (limit != nullptr && counts().pool_bytes + size > std::stoull(limit)) return kOutOfMemory;
  counts().pool_bytes += size;
  return allocate_on_device(out, size);
}

int release_to_pool(void* memory, void* stream) {
  counts().pool_bytes -= Ranges::instance().around(memory).size();
  return release_in_stream(memory, stream);
}

int release_to_pool_when_idle(void* memory) {
  counts().pool_bytes -= Ranges::instance().around(memory).size();
  return release_when_idle(memory);
}

int address_range(void** base, std::size_t* size, void* pointer) {
  const auto range = Ranges::instance().around(pointer);
  give(base, on_device(range.data(), device_of(pointer)));
  return give(size, range.size());
}

/// This is the start of cudaPointerAttributes.
struct PointerAttributes {
  enum class Kind { pageable, pinned, device } kind;
  int device;
  void *device_pointer, *host_pointer;
};

int pointer_attributes(PointerAttributes* out, void* pointer) {
  using Kind = PointerAttributes::Kind;
  const Kind host_kind = is_pageable(pointer) ? Kind::pageable : Kind::pinned;
  out->device = device_of(pointer);
  out->kind = out->device < 0 ? host_kind : Kind::device;
  out->device_pointer = out->host_pointer = pointer;
  return kSuccess;
}

int pointer_attribute(int* out, int name, void* pointer) {
  constexpr int kMemoryType = 2;
  constexpr int kInvalidValue = 1;
  if (is_pageable(pointer)) return kInvalidValue;
  const int memory_type = device_of(pointer) < 0 ? 1 : 2;
  return give(out, name == kMemoryType ? memory_type : device_of(pointer));
}

/// As in CUDA, pageable memory has been read or written by the time that this returns.
int copy_async(void* to, const void* from, std::size_t size, int /*direction*/, void* handle) {
  Stream& stream = Stream::of(handle);
  if (size == 0) return kSuccess;
  if (device_of(from) >= 0 && device_of(to) < 0) counts().bytes_to_host += size;
  if (is_pageable(from) && !stream.keeps_up()) {
    stream.launch([to, staged = std::vector(on_host(from), on_host(from) + size)] {
      std::ranges::copy(staged, on_host(to));
    });
  } else if (is_pageable(from)) {
    std::memmove(on_host(to), from, size);
  } else {
    stream.launch_or_run([=] { std::memmove(on_host(to), on_host(from), size); });
  }
  if (is_pageable(to)) stream.synchronize(Stream::Wait::spinning);
  return kSuccess;
}

int copy_any(void* to, const void* from, std::size_t size, void* stream) {
  return copy_async(to, from, size, 0, stream);
}

int copy_and_wait(void* to, const void* from, std::size_t size, int direction) {
  copy_async(to, from, size, direction, nullptr);
  Stream::of(nullptr).synchronize(Stream::Wait::spinning);
  return kSuccess;
}

int fill_async(void* to, int value, std::size_t size, void* stream) {
  Stream::of(stream).launch_or_run([=] { std::memset(on_host(to), value, size); });
  return kSuccess;
}

int give_handle(void** out) { return give(out, &Ranges::instance()); }

int granularity(std::size_t* out) { return give(out, static_cast<std::size_t>(getpagesize())); }

}  // namespace

Functions memory_functions() {
  return {
      {"cudaMalloc", allocate_on_device},
      {"cudaMallocAsync", allocate_on_device},
      {"cudaMallocFromPoolAsync", allocate_on_device},
      {"cudaFree", release_when_idle},
      {"cudaFreeAsync", release_in_stream},
      {"cudaMemPoolCreate", give_handle},
      {"cudaMemPoolSetAttribute", succeed},
      {"cudaMemPoolDestroy", succeed},
      {"cudaHostAlloc", allocate_pinned},
      {"cudaFreeHost", release_when_idle},
      {"cudaHostRegister", pin},
      {"cudaHostUnregister", unpin},
      {"cudaHostGetDevicePointer", [](void** out, void* host) { return give(out, host); }},
      {"cudaPointerGetAttributes", pointer_attributes},
      {"cudaMemcpy", copy_and_wait},
      {"cudaMemcpyAsync", copy_async},
      {"cudaMemset", [](void* to, int x, std::size_t n) { return fill_async(to, x, n, nullptr); }},
      {"cudaMemsetAsync", fill_async},
      {"cuMemAlloc", allocate_from_pool},
      {"cuMemFree", release_to_pool_when_idle},
      {"cuMemAllocAsync", allocate_from_pool},
      {"cuMemFreeAsync", release_to_pool},
      {"cuMemHostAlloc", allocate_pinned},
      {"cuMemcpyAsync", copy_any},
      {"cuMemsetD8Async", fill_async},
      {"cuPointerGetAttribute", pointer_attribute},
      // A reserved range already has memory, so there is nothing left to create or to map.
      {"cuMemAddressReserve", allocate_on_device},
      {"cuMemAddressFree", release},
      {"cuMemGetAddressRange", address_range},
      {"cuMemGetAllocationGranularity", granularity},
      {"cuMemCreate", give_handle},
      {"cuMemRetainAllocationHandle", give_handle},
      {"cuMemRelease", succeed},
      {"cuMemMap", succeed},
      {"cuMemUnmap", succeed},
      {"cuMemSetAccess", succeed},
  };
}

}  // namespace cuda_on_cpu
