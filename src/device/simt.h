// All that a kernel may ask of its processor. A block is one warp of 32 lanes.
//
// kernels.cu defines these functions by CUDA's intrinsics. testbed/simt defines them for a CPU,
// where the same kernels run on fibers.
#pragma once

#include <cstdint>

#ifdef __CUDACC__
#define GRADWIRE_PRIMITIVE __device__ __forceinline__
#define GRADWIRE_DEVICE __device__ __forceinline__
#define GRADWIRE_ANYWHERE __host__ __device__ __forceinline__
#define GRADWIRE_DEVICE_TABLE __device__
#define GRADWIRE_PRAGMA(text) _Pragma(#text)
#define GRADWIRE_DEVICE_UNROLL(...) GRADWIRE_PRAGMA(unroll __VA_ARGS__)
#else
#define GRADWIRE_PRIMITIVE
#define GRADWIRE_DEVICE inline
#define GRADWIRE_ANYWHERE inline
#define GRADWIRE_DEVICE_TABLE inline
#define GRADWIRE_DEVICE_UNROLL(...)
#endif

namespace gradwire::device {

using u8 = std::uint8_t;
using u16 = std::uint16_t;
using u32 = std::uint32_t;
using u64 = std::uint64_t;

/// A place in the device's memory, or in pinned memory. The host must not follow it.
using Address = u64;

inline constexpr u32 kLanes = 32;

/// A lane moves each of these with one instruction.
struct alignas(8) Pair {
  u32 words[2];
};
struct alignas(16) Quad {
  u32 words[4];
};

namespace simt {

GRADWIRE_PRIMITIVE u32 lane();
GRADWIRE_PRIMITIVE u32 block();
GRADWIRE_PRIMITIVE void* memory_at(Address address);
/// An inner loop keeps a place in shared memory as a number, which saves adding the base to it.
GRADWIRE_PRIMITIVE u32 shared_place(const void* pointer);
GRADWIRE_PRIMITIVE void* shared_memory_at(u32 place);

// All lanes of a warp must make these calls together.

/// Lets each lane see what the others have written.
GRADWIRE_PRIMITIVE void sync();
GRADWIRE_PRIMITIVE u32 shuffle(u32 value, u32 from_lane);
GRADWIRE_PRIMITIVE u32 ballot(bool vote);
GRADWIRE_PRIMITIVE u32 sum(u32 value);
GRADWIRE_PRIMITIVE u32 least(u32 value);
GRADWIRE_PRIMITIVE u32 most(u32 value);

/// Returns the earlier value.
GRADWIRE_PRIMITIVE u64 atomic_add(u64* to, u64 value);
GRADWIRE_PRIMITIVE u32 atomic_add(u32* to, u32 value);
GRADWIRE_PRIMITIVE void atomic_or(u32* to, u32 value);
GRADWIRE_PRIMITIVE void atomic_max(u32* to, u32 value);
/// Other blocks see this lane's earlier writes before its later ones.
GRADWIRE_PRIMITIVE void fence();
/// Begins to load 128 bytes into the L2 cache.
GRADWIRE_PRIMITIVE void prefetch(const void* address);

GRADWIRE_PRIMITIVE u32 count_ones(u32 value);
GRADWIRE_PRIMITIVE u32 bit_width(u32 value);
/// Each hexadecimal digit of the selector picks one of the eight bytes.
GRADWIRE_PRIMITIVE u32 pick_bytes(u32 low, u32 high, u32 selector);
/// The upper half of high:low, shifted left by `by` modulo 32.
GRADWIRE_PRIMITIVE u32 funnel_left(u32 low, u32 high, u32 by);
/// The lower half of high:low, shifted right by `by` modulo 32.
GRADWIRE_PRIMITIVE u32 funnel_right(u32 low, u32 high, u32 by);
/// Adds the products of the four pairs of bytes to `start`.
GRADWIRE_PRIMITIVE u32 dot(u32 a, u32 b, u32 start);

// These round to the nearest, keep subnormals, and are never fused.
GRADWIRE_PRIMITIVE float add(float a, float b);
GRADWIRE_PRIMITIVE float multiply(float a, float b);
GRADWIRE_PRIMITIVE float divide(float a, float b);
GRADWIRE_PRIMITIVE u32 to_bf16_pair(float low, float high);
GRADWIRE_PRIMITIVE u32 to_f16_pair(float low, float high);
GRADWIRE_PRIMITIVE float from_f16(u16 bits);
GRADWIRE_PRIMITIVE float as_float(u32 bits);
GRADWIRE_PRIMITIVE u32 as_bits(float value);

template <class T>
GRADWIRE_DEVICE T* at(Address address) {
  return static_cast<T*>(memory_at(address));
}

template <class T>
GRADWIRE_DEVICE T& shared(u32 place) {
  return *static_cast<T*>(shared_memory_at(place));
}

/// Reads what another block of the same launch may have written.
template <class T>
GRADWIRE_DEVICE T fresh(const T& value) {
  return *static_cast<const volatile T*>(&value);
}

GRADWIRE_DEVICE bool any(bool vote) { return ballot(vote) != 0; }

/// The number of lanes below this one that have their bit set.
GRADWIRE_DEVICE u32 count_below(u32 lanes) { return count_ones(lanes & ((1U << lane()) - 1)); }

GRADWIRE_DEVICE u32 sum_below(u32 value) {
  u32 total = value;
  GRADWIRE_DEVICE_UNROLL()
  for (u32 by = 1; by < kLanes; by *= 2) {
    const u32 other = shuffle(total, lane() - by);
    if (lane() >= by) total += other;
  }
  return total - value;
}

}  // namespace simt

template <class T>
GRADWIRE_ANYWHERE constexpr T smaller(T a, T b) {
  return a < b ? a : b;
}

template <class T>
GRADWIRE_ANYWHERE constexpr T larger(T a, T b) {
  return a < b ? b : a;
}

template <class T>
GRADWIRE_ANYWHERE constexpr T divide_up(T dividend, u32 divisor) {
  return (dividend + divisor - 1) / divisor;
}

}  // namespace gradwire::device
