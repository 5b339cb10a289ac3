#include "simt/warp.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <memory>
#include <numeric>
#include <random>
#include <stdexcept>
#include <string>
#include <utility>

#include "base/numeric/half.h"
#include "cuda/runtime/pointer.h"
#include "device/codec/kernels.h"
#include "device/kernel_list.h"
#include "device/sparse/mean_kernels.h"
#include "device/sparse/selection_kernels.h"
#include "device/sparse/state_kernels.h"
#include "simt/fibers.h"

namespace simt_on_cpu {
namespace {

struct Block {
  std::uint32_t index = 0;
  char* shared = nullptr;
};

Block& running_block() {
  thread_local Block block;
  return block;
}

template <class Kernel>
void run_grid(const typename Kernel::Launch& launch, std::uint32_t blocks, std::uint32_t seed) {
  std::minstd_rand random(seed);
  std::vector<std::uint32_t> order(blocks);
  std::iota(order.begin(), order.end(), 0);
  std::ranges::shuffle(order, random);
  const auto memory = std::make_unique<typename Kernel::Memory>();
  for (const std::uint32_t block : order) {
    std::memset(static_cast<void*>(memory.get()), static_cast<int>(random() % 256), sizeof *memory);
    running_block() = {.index = block, .shared = reinterpret_cast<char*>(memory.get())};
    run_warp(static_cast<std::uint32_t>(random()), [&] { Kernel::run(launch, *memory); });
  }
}

}  // namespace

std::function<void()> prepare(std::string_view kernel, std::uint32_t blocks, const void* arguments,
                              std::uint32_t seed) {
  using namespace gradwire::device;
  const auto bind = [&]<class Kernel>(std::type_identity<Kernel>) -> std::function<void()> {
    const auto launch = *static_cast<const Kernel::Launch*>(arguments);
    return [=] { run_grid<Kernel>(launch, blocks, seed); };
  };
#define GRADWIRE_BIND_KERNEL(name, ...) \
  if (kernel == #name) return bind(std::type_identity<__VA_ARGS__>());
  GRADWIRE_EACH_KERNEL(GRADWIRE_BIND_KERNEL)
#undef GRADWIRE_BIND_KERNEL
  throw std::invalid_argument("there is no kernel " + std::string(kernel));
}

}  // namespace simt_on_cpu

namespace gradwire::device::simt {

using simt_on_cpu::meet;

u32 lane() { return simt_on_cpu::running_lane(); }
u32 block() { return simt_on_cpu::running_block().index; }
void* memory_at(Address address) { return cuda_on_cpu::on_host(std::bit_cast<void*>(address)); }
u32 shared_place(const void* pointer) {
  return static_cast<u32>(static_cast<const char*>(pointer) - simt_on_cpu::running_block().shared);
}
void* shared_memory_at(u32 place) { return simt_on_cpu::running_block().shared + place; }

void sync() { meet('w', 0); }
u32 shuffle(u32 value, u32 from_lane) { return meet('s', value)[from_lane % kLanes]; }
u32 ballot(bool vote) {
  const auto& votes = meet('b', vote ? 1U << lane() : 0);
  return std::reduce(votes.begin(), votes.end());
}
u32 sum(u32 value) {
  const auto& values = meet('+', value);
  return std::reduce(values.begin(), values.end());
}
u32 least(u32 value) { return std::ranges::min(meet('<', value)); }
u32 most(u32 value) { return std::ranges::max(meet('>', value)); }

u64 atomic_add(u64* to, u64 value) { return std::exchange(*to, *to + value); }
u32 atomic_add(u32* to, u32 value) { return std::exchange(*to, *to + value); }
void atomic_or(u32* to, u32 value) { *to |= value; }
void atomic_max(u32* to, u32 value) { *to = std::max(*to, value); }
void fence() {}
/// Reading the byte lets a sanitizer check the address.
void prefetch(const void* address) {
  [[maybe_unused]] const u8 byte = *static_cast<const volatile u8*>(address);
}

u32 count_ones(u32 value) { return static_cast<u32>(std::popcount(value)); }
u32 bit_width(u32 value) { return static_cast<u32>(std::bit_width(value)); }
u32 pick_bytes(u32 low, u32 high, u32 selector) {
  const u64 bytes = u64{high} << 32U | low;
  const auto pick = [&](u32 i) {
    return static_cast<u32>(bytes >> (selector >> 4 * i & 7U) * 8 & 255U) << 8 * i;
  };
  return pick(0) | pick(1) | pick(2) | pick(3);
}
u32 funnel_left(u32 low, u32 high, u32 by) {
  return static_cast<u32>((u64{high} << 32U | low) << by % 32 >> 32U);
}
u32 funnel_right(u32 low, u32 high, u32 by) {
  return static_cast<u32>((u64{high} << 32U | low) >> by % 32);
}
u32 dot(u32 a, u32 b, u32 start) {
  const auto product = [&](u32 shift) { return (a >> shift & 255U) * (b >> shift & 255U); };
  return start + product(0) + product(8) + product(16) + product(24);
}

float add(float a, float b) { return a + b; }
float multiply(float a, float b) { return a * b; }
float divide(float a, float b) { return a / b; }
u32 to_bf16_pair(float low, float high) { return to_bf16(low) | u32{to_bf16(high)} << 16U; }
u32 to_f16_pair(float low, float high) { return to_f16(low) | u32{to_f16(high)} << 16U; }
float from_f16(u16 bits) { return gradwire::from_f16(bits); }
float as_float(u32 bits) { return std::bit_cast<float>(bits); }
u32 as_bits(float value) { return std::bit_cast<u32>(value); }

}  // namespace gradwire::device::simt
