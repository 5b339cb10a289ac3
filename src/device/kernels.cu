// The only file that nvcc compiles: simt.h's functions for a GPU, and the kernels' entry points.
#include "device/codec/kernels.h"
#include "device/kernel_list.h"
#include "device/sparse/mean_kernels.h"
#include "device/sparse/selection_kernels.h"
#include "device/sparse/state_kernels.h"

namespace gradwire::device {
namespace simt {

constexpr u32 kAllLanes = ~0U;

GRADWIRE_PRIMITIVE u32 lane() { return threadIdx.x; }
GRADWIRE_PRIMITIVE u32 block() { return blockIdx.x; }
GRADWIRE_PRIMITIVE void* memory_at(Address address) {
  asm("" : "+l"(address));  // Without this, the optimizer of nvcc 13.0 never ends.
  return __cvta_global_to_generic(address);
}
GRADWIRE_PRIMITIVE u32 shared_place(const void* pointer) {
  return __cvta_generic_to_shared(pointer);
}
GRADWIRE_PRIMITIVE void* shared_memory_at(u32 place) { return __cvta_shared_to_generic(place); }

GRADWIRE_PRIMITIVE void sync() { __syncwarp(); }
GRADWIRE_PRIMITIVE u32 shuffle(u32 value, u32 from_lane) {
  return __shfl_sync(kAllLanes, value, from_lane);
}
GRADWIRE_PRIMITIVE u32 ballot(bool vote) { return __ballot_sync(kAllLanes, vote); }
GRADWIRE_PRIMITIVE u32 sum(u32 value) { return __reduce_add_sync(kAllLanes, value); }
GRADWIRE_PRIMITIVE u32 least(u32 value) { return __reduce_min_sync(kAllLanes, value); }
GRADWIRE_PRIMITIVE u32 most(u32 value) { return __reduce_max_sync(kAllLanes, value); }

GRADWIRE_PRIMITIVE u64 atomic_add(u64* to, u64 value) {
  return atomicAdd(reinterpret_cast<unsigned long long*>(to), value);
}
GRADWIRE_PRIMITIVE u32 atomic_add(u32* to, u32 value) { return atomicAdd(to, value); }
GRADWIRE_PRIMITIVE void atomic_or(u32* to, u32 value) { atomicOr(to, value); }
GRADWIRE_PRIMITIVE void atomic_max(u32* to, u32 value) { atomicMax(to, value); }
GRADWIRE_PRIMITIVE void fence() { __threadfence(); }
GRADWIRE_PRIMITIVE void prefetch(const void* address) {
  asm volatile("prefetch.global.L2 [%0];" ::"l"(__cvta_generic_to_global(address)));
}

GRADWIRE_PRIMITIVE u32 count_ones(u32 value) { return __popc(value); }
GRADWIRE_PRIMITIVE u32 bit_width(u32 value) { return 32 - __clz(value); }
GRADWIRE_PRIMITIVE u32 pick_bytes(u32 low, u32 high, u32 selector) {
  return __byte_perm(low, high, selector);
}
GRADWIRE_PRIMITIVE u32 funnel_left(u32 low, u32 high, u32 by) {
  return __funnelshift_l(low, high, by);
}
GRADWIRE_PRIMITIVE u32 funnel_right(u32 low, u32 high, u32 by) {
  return __funnelshift_r(low, high, by);
}
GRADWIRE_PRIMITIVE u32 dot(u32 a, u32 b, u32 start) { return __dp4a(a, b, start); }

GRADWIRE_PRIMITIVE float add(float a, float b) { return __fadd_rn(a, b); }
GRADWIRE_PRIMITIVE float multiply(float a, float b) { return __fmul_rn(a, b); }
GRADWIRE_PRIMITIVE float divide(float a, float b) { return __fdiv_rn(a, b); }
GRADWIRE_PRIMITIVE u32 to_bf16_pair(float low, float high) {
  u32 pair;
  asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(high), "f"(low));
  return pair;
}
GRADWIRE_PRIMITIVE u32 to_f16_pair(float low, float high) {
  u32 pair;
  asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(high), "f"(low));
  return pair;
}
GRADWIRE_PRIMITIVE float from_f16(u16 bits) {
  float value;
  asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(bits));
  return value;
}
GRADWIRE_PRIMITIVE float as_float(u32 bits) { return __uint_as_float(bits); }
GRADWIRE_PRIMITIVE u32 as_bits(float value) { return __float_as_uint(value); }

}  // namespace simt

#define GRADWIRE_ENTRY_POINT(name, Kernel)                              \
  extern "C" __global__ __launch_bounds__(kLanes) void gradwire_##name( \
      const __grid_constant__ Kernel::Launch launch) {                  \
    __shared__ Kernel::Memory memory;                                   \
    Kernel::run(launch, memory);                                        \
  }

GRADWIRE_EACH_KERNEL(GRADWIRE_ENTRY_POINT)

}  // namespace gradwire::device
