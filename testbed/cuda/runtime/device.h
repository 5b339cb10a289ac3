// Each host has eight imaginary sm_80 devices, which topology.xml describes to NCCL.
#pragma once

namespace cuda_on_cpu {

inline constexpr int kDeviceCount = 8;
inline constexpr int kComputeCapability = 8;
inline constexpr int kFirstBus = 0x7f;

/// This is cudaSetDevice.
int set_device(int index);

/// Returns the calling thread's device, after creating its context if it has none.
int use_device();

/// Records an error for cudaGetLastError, and returns it.
int report(int error);

inline constexpr int kOutOfMemory = 2;
inline constexpr int kInvalidDevice = 101;
inline constexpr int kNotReady = 600;

}  // namespace cuda_on_cpu
