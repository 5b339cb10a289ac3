#include <algorithm>
#include <cstdint>
#include <stdexcept>

#include "kernels.h"
#include "ring.h"

namespace cuda_on_cpu {
namespace {

// The three arguments of a kernel.
namespace parameter {
constexpr std::size_t kCommunicator = 0;
constexpr std::size_t kChannelMask = 8;
constexpr std::size_t kFirstWork = 16;
}  // namespace parameter

// ncclWork, of which each channel has one, with its first ncclWorkElem.
namespace work_item {
constexpr std::size_t kSize = 512;
constexpr std::size_t kFunction = 4;
constexpr std::size_t kType = 7;
constexpr std::size_t kWarps = 9;
constexpr std::size_t kInput = 16;
constexpr std::size_t kOutput = 24;
constexpr std::size_t kCount = 32;
constexpr std::size_t kPart = 52;
constexpr std::size_t kPartCount = 53;
constexpr std::uint8_t kTypeCollective = 1;
}  // namespace work_item

constexpr std::size_t kWarpThreads = 32;

Block all_reduce(const Channel& channel, Address work) {
  // Send and receive and the ten single-rank reductions come first. The other functions go by
  // collective, by 6 operators, 10 types, 6 algorithms and 3 protocols.
  constexpr int kFirstSum = 11 + 4 * 6 * 10 * 6 * 3;
  const int function = field<std::uint16_t>(work, work_item::kFunction) - kFirstSum;
  const auto protocol = static_cast<Protocol>(function % 3);
  const bool is_ring_sum = function >= 0 && function < 10 * 6 * 3 && function / 3 % 6 == 1;
  if (field<std::uint8_t>(work, work_item::kType) != work_item::kTypeCollective || !is_ring_sum ||
      protocol == Protocol::ll128) {
    throw std::runtime_error("NCCL 2.18 has a stand-in only for all-reduce under Simple and LL");
  }
  Collective call;
  call.type = &data_type(function / 3 / 6);
  const std::size_t size = field<std::size_t>(work, work_item::kCount) * call.width();
  call.input = {pointer_field(work, work_item::kInput), size};
  call.output = {pointer_field(work, work_item::kOutput), size};
  const std::size_t part = field<std::uint8_t>(work, work_item::kPart);
  const std::size_t parts = field<std::uint8_t>(work, work_item::kPartCount);
  const std::size_t warps = field<std::uint8_t>(work, work_item::kWarps);
  const std::size_t chunks = parts * channel.rank_count();

  // Under Simple a chunk fills half of the buffer, and one warp only synchronizes. Under LL it
  // fills one slot, half of which is flags.
  const bool is_simple = protocol == Protocol::simple;
  const std::size_t largest =
      channel.buffer_bytes(protocol) / (is_simple ? 1 : Connection::kSlots) / 2;
  const std::size_t unit = (is_simple ? warps - 1 : warps) * kWarpThreads * sizeof(std::uint64_t);

  Ring ring(channel, protocol, call);
  for (std::size_t begin = 0; begin < size; begin += chunks * largest) {
    const std::size_t chunk = std::min(largest, round_up(divide_up(size - begin, chunks), unit));
    const std::size_t first = begin + part * chunk * (is_simple ? channel.rank_count() : 1);
    ring.add_all_reduce_round({.begin = first, .end = size, .chunk_bytes = chunk},
                              chunk * (is_simple ? 1 : parts));
  }
  return ring.block();
}

}  // namespace

Kernel kernel_of_2_18(Address arguments) {
  Address communicator = pointer_field(arguments, parameter::kCommunicator);
  Address work = pointer_field(arguments, parameter::kFirstWork);
  Kernel kernel;
  kernel.abort_flag = pointer_field(communicator, kLayout218.communicator.abort_flag);
  for (const std::size_t id : set_bits(field<std::uint64_t>(arguments, parameter::kChannelMask))) {
    kernel.channels.emplace_back().push_back({all_reduce({kLayout218, communicator, id}, work)});
    work += work_item::kSize;
  }
  return kernel;
}

}  // namespace cuda_on_cpu
