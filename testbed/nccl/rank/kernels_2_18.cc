#include <algorithm>
#include <cstdint>
#include <stdexcept>

#include "kernels.h"
#include "ring.h"

namespace nccl_on_cpu {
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
constexpr std::size_t kPart = 52;
constexpr std::size_t kPartCount = 53;
constexpr std::uint8_t kTypeCollective = 1;
}  // namespace work_item

constexpr std::size_t kWarpThreads = 32;

Protocol protocol_of(Address work) {
  // Send and receive and the ten single-rank reductions come first, then three protocols each.
  constexpr int kFirstCollective = 11;
  return static_cast<Protocol>(
      (field<std::uint16_t>(work, work_item::kFunction) - kFirstCollective) % 3);
}

Block all_reduce(const Channel& channel, Address work, const Collective& call) {
  const Protocol protocol = protocol_of(work);
  if (field<std::uint8_t>(work, work_item::kType) != work_item::kTypeCollective ||
      call.kind != Collective::Kind::all_reduce || protocol == Protocol::ll128) {
    throw std::runtime_error("NCCL 2.18 has a stand-in only for all-reduce under Simple and LL");
  }
  const std::size_t size = call.output.size();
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

Kernel kernel_of_2_18(KernelArguments& arguments, const Collective& call) {
  Address communicator = field<Address>(arguments.data(), parameter::kCommunicator);
  Address work = field<Address>(arguments.data(), parameter::kFirstWork);
  Kernel kernel;
  for (const std::size_t id :
       set_bits(field<std::uint64_t>(arguments.data(), parameter::kChannelMask))) {
    kernel.push_back(all_reduce({kLayout218, communicator, id}, work, call));
    work += work_item::kSize;
  }
  return kernel;
}

}  // namespace nccl_on_cpu
