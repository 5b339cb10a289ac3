// A device pointer is a host address with the device's number in its unused top bits, so that host
// code which follows one crashes, as it would on a GPU.
#pragma once

#include <cstddef>
#include <cstdint>

namespace cuda_on_cpu {

inline constexpr unsigned kAddressBits = 48;

/// Returns -1 for host memory.
inline int device_of(const void* pointer) {
  return static_cast<int>(reinterpret_cast<std::uintptr_t>(pointer) >> kAddressBits) - 1;
}

inline void* on_device(void* host, int device) {
  return static_cast<std::byte*>(host) + ((static_cast<std::size_t>(device) + 1) << kAddressBits);
}

inline std::byte* on_host(const void* pointer) {
  const auto address = reinterpret_cast<std::uintptr_t>(pointer) % (1UL << kAddressBits);
  return reinterpret_cast<std::byte*>(address);  // NOLINT(performance-no-int-to-ptr)
}

}  // namespace cuda_on_cpu
