#include <algorithm>
#include <cstdint>
#include <stdexcept>

#include "kernels.h"
#include "work_2_30.h"

namespace cuda_on_cpu {
namespace {

// ncclDevKernelArgs, which the first batch of each channel follows.
namespace header {
constexpr std::size_t kSize = 32;
constexpr std::size_t kCommunicator = 0;
constexpr std::size_t kChannelMask = 8;
constexpr std::size_t kStorage = 16;
constexpr std::size_t kQueueMask = 20;
constexpr std::size_t kQueue = 24;
constexpr std::uint8_t kStoredInArguments = 0;
}  // namespace header

// ncclDevWorkBatch.
namespace batch {
constexpr std::size_t kSize = 16;
constexpr std::size_t kWorkOffset = 4;
constexpr std::size_t kWorkMask = 8;
constexpr unsigned kTypePointToPoint = 0;
constexpr unsigned kTypeCollective = 1;
constexpr unsigned kTypeRegistered = 2;
struct Flags {
  std::uint32_t distance_to_next : 14;
  std::uint32_t is_extended : 1;
  std::uint32_t type : 2;
  std::uint32_t function : 11;  // 2.32 has another use for the four bits that are left.
};
}  // namespace batch

/// Appends a batch's descriptors, which are among the arguments or in a circular queue.
void read_works(std::vector<std::byte>& works, Address arguments, Address at, std::size_t size) {
  const bool is_queued =
      field<std::uint8_t>(arguments, header::kStorage) != header::kStoredInArguments;
  Address base = is_queued ? pointer_field(arguments, header::kQueue) : arguments;
  const std::size_t mask = is_queued ? field<std::uint32_t>(arguments, header::kQueueMask) : ~0U;
  for (const std::size_t index : set_bits(field<std::uint64_t>(at, batch::kWorkMask))) {
    const std::size_t offset = field<std::uint32_t>(at, batch::kWorkOffset) + index * size;
    for (std::size_t i = 0; i < size; ++i) works.push_back(base[(offset + i) & mask]);
  }
}

/// Follows a channel's list of batches. Its sends and receives come last, and run concurrently.
Stages stages_of(const Channel& channel, const Layout& layout, Address functions, Address arguments,
                 Address at) {
  Stages stages;
  Stage transfers;
  std::vector<std::byte> works;
  for (std::size_t distance = 1; distance != 0; at += distance * batch::kSize) {
    const auto flags = field<batch::Flags>(at);
    distance = flags.distance_to_next;
    if (flags.type == batch::kTypeRegistered) {
      throw std::runtime_error("registered buffers are not implemented");
    }
    if (flags.type == batch::kTypePointToPoint) {
      read_works(works, arguments, at, kTransferBytes);
      for (std::size_t i = 0; i < works.size(); i += kTransferBytes) {
        add_transfer(transfers, channel, &works[i]);
      }
    } else if (const auto function = DeviceFunction::find(layout, functions, flags.function);
               flags.type == batch::kTypeCollective) {
      read_works(works, arguments, at, layout.work.size);
      for (std::size_t i = 0; i < works.size(); i += layout.work.size) {
        add_collective(stages, channel, layout.work, &works[i], function);
      }
    } else {
      read_works(works, arguments, at, kBroadcastBytes);
      if (flags.is_extended != 0) continue;
      stages.push_back({merged_broadcasts(channel, works, function.protocol)});
    }
    works.clear();
  }
  if (!transfers.empty()) stages.push_back(std::move(transfers));
  return stages;
}

}  // namespace

Kernel kernel_of_2_30(const Library& nccl, int version, Address arguments) {
  const Layout& layout = layout_of(version);
  Address communicator = pointer_field(arguments, header::kCommunicator);
  Address functions = nccl.symbol("ncclDevFuncRowToId");
  Address first_batch = arguments + header::kSize;
  Kernel kernel;
  kernel.abort_flag = pointer_field(communicator, layout.communicator.abort_flag);
  for (const std::size_t id : set_bits(field<std::uint64_t>(arguments, header::kChannelMask))) {
    const Channel channel(layout, communicator, id);
    kernel.channels.push_back(stages_of(channel, layout, functions, arguments, first_batch));
    first_batch += batch::kSize;
  }
  return kernel;
}

}  // namespace cuda_on_cpu
