#include <algorithm>
#include <cstdint>
#include <stdexcept>

#include "kernels.h"
#include "ring.h"
#include "tree.h"

namespace nccl_on_cpu {
namespace {

// ncclDevKernelArgs, which the first batch of each channel follows.
namespace header {
constexpr std::size_t kSize = 32;
constexpr std::size_t kCommunicator = 0;
constexpr std::size_t kChannelMask = 8;
constexpr std::size_t kStorage = 16;
constexpr std::uint8_t kStoredInArguments = 0;
}  // namespace header

// ncclDevWorkBatch.
namespace batch {
constexpr std::size_t kSize = 16;
constexpr std::size_t kWorkOffset = 4;
constexpr std::size_t kWorkMask = 8;
constexpr unsigned kTypePointToPoint = 0;
struct Flags {
  std::uint32_t distance_to_next : 14;
  std::uint32_t is_extended : 1;
  std::uint32_t type : 2;
  std::uint32_t function : 11;  // 2.32 has another use for the four bits that are left.
};
}  // namespace batch

// ncclDevWorkColl. The first, the middle and the last channels each have a count and a chunk size.
namespace collective {
constexpr std::size_t kFirstChannel = 0;
constexpr std::size_t kLastChannel = 1;
constexpr std::size_t kChunkGrainBits = 21;
constexpr std::size_t kGrainBytes[] = {16, 1920, 512};  // By protocol.
struct Offsets {
  std::size_t counts, chunk_grains;
};
constexpr Offsets kOffsets230{.counts = 80, .chunk_grains = 104};
constexpr Offsets kOffsets232{.counts = 56, .chunk_grains = 80};
}  // namespace collective

// ncclDevWorkP2p, which holds a send and a receive.
namespace transfer {
constexpr std::size_t kSize = 48;
constexpr std::size_t kAllChannels = 40;
constexpr std::size_t kFirstChannel = 41;
constexpr std::size_t kUsesLl = 46;
struct Side {
  std::size_t buffer, size, peer, channels, chunk;
  unsigned ll_bit;
  bool sends;
};
constexpr Side kSides[] = {
    {.buffer = 0, .size = 16, .peer = 32, .channels = 42, .chunk = 44, .ll_bit = 1, .sends = true},
    {.buffer = 8, .size = 24, .peer = 36, .channels = 43, .chunk = 45, .ll_bit = 2, .sends = false},
};
}  // namespace transfer

struct Method {
  Protocol protocol;
  bool is_tree;
};

/// NCCL's table of functions has one row for send and receive, and then three protocols for each
/// algorithm. Six algorithms precede those of all-reduce, which come in sixes with the tree first.
Method method_of(const Library& nccl, int function, const Collective& call) {
  constexpr std::size_t kRows = 2000;
  const auto rows = std::span(&field<int>(nccl.symbol("ncclDevFuncRowToId")), kRows).subspan(1);
  const auto row = std::ranges::find(rows, function);
  if (row == rows.end()) throw std::runtime_error("NCCL has launched an unknown function");
  const auto index = row - rows.begin();
  return {
      .protocol = static_cast<Protocol>(index % 3),
      .is_tree = call.kind == Collective::Kind::all_reduce && index / 3 % 6 == 0,
  };
}

Share share_of(std::size_t id, Address work, const collective::Offsets& offsets, Protocol protocol,
               std::size_t width) {
  const std::size_t first = field<std::uint8_t>(work, collective::kFirstChannel);
  const std::size_t last = field<std::uint8_t>(work, collective::kLastChannel);
  const std::size_t* const counts = &field<std::size_t>(work, offsets.counts);
  std::size_t part = 0;
  std::size_t skipped = 0;
  if (id != first) {
    part = id == last ? 2 : 1;
    skipped = counts[0] + (id - first - 1) * counts[1];
  }
  const std::size_t grains =
      (field<std::uint64_t>(work, offsets.chunk_grains) >> part * collective::kChunkGrainBits) %
      (1U << collective::kChunkGrainBits);
  return {
      .begin = skipped * width,
      .end = (skipped + counts[part]) * width,
      .chunk_bytes = grains * collective::kGrainBytes[static_cast<std::size_t>(protocol)],
  };
}

/// A chunk size is a floating-point number with five bits of exponent and three of mantissa.
std::size_t chunk_bytes(std::uint8_t code) {
  const std::size_t mantissa = code % 8U;
  return code < 8 ? mantissa : (8 + mantissa) << (code / 8U - 1);
}

/// This channel's share of a send or a receive, which has no slices if it takes no part.
Block send_or_receive(const Channel& channel, std::size_t id, Address work,
                      const transfer::Side& side) {
  const std::size_t parts = field<std::uint8_t>(work, side.channels);
  const std::size_t part = (id - field<std::uint8_t>(work, transfer::kFirstChannel)) %
                           field<std::uint8_t>(work, transfer::kAllChannels);
  Block block;
  if (part >= parts) return block;

  const bool uses_ll = (field<std::uint8_t>(work, transfer::kUsesLl) & side.ll_bit) != 0;
  const Protocol protocol = uses_ll ? Protocol::ll : Protocol::simple;
  const Connection::Shape shape{
      .protocol = protocol,
      .buffer_bytes = channel.buffer_bytes(protocol),
  };
  const std::size_t peer = field<unsigned>(work, side.peer);
  if (side.sends) {
    block.out = {channel.to(peer, Channel::Use::point_to_point, shape)};
  } else {
    block.in = {channel.from(peer, Channel::Use::point_to_point, shape)};
  }

  const std::span whole(field<Address>(work, side.buffer), field<std::size_t>(work, side.size));
  const std::size_t share = round_up(divide_up(whole.size(), parts), 4096);
  const auto data = clipped(whole, part * share, share);
  const std::size_t chunk = chunk_bytes(field<std::uint8_t>(work, side.chunk));
  for (std::size_t begin = 0; begin == 0 || begin < data.size(); begin += chunk) {
    block.slices.push_back({
        .size = std::min(chunk, data.size() - begin),
        .input = side.sends ? data.data() + begin : nullptr,
        .output = side.sends ? nullptr : data.data() + begin,
        .receives = !side.sends,
        .sends = side.sends,
    });
  }
  return block;
}

/// Adds the sends and receives of a batch, and of those that follow it on the same channel.
void add_transfers(Kernel& kernel, const Channel& channel, std::size_t id, Address base,
                   Address first_batch) {
  Address works = base + field<std::uint32_t>(first_batch, batch::kWorkOffset);
  for (const std::size_t index : set_bits(field<std::uint64_t>(first_batch, batch::kWorkMask))) {
    for (const transfer::Side& side : transfer::kSides) {
      kernel.push_back(send_or_receive(channel, id, works + index * transfer::kSize, side));
    }
  }
  if (const std::size_t distance = field<batch::Flags>(first_batch).distance_to_next) {
    add_transfers(kernel, channel, id, base, first_batch + distance * batch::kSize);
  }
}

}  // namespace

Kernel kernel_of_2_30(const Library& nccl, KernelArguments& arguments, const Collective& call) {
  const bool is_2_32 = nccl.version() / 100 == 232;
  const Layout& layout = is_2_32 ? kLayout232 : kLayout230;
  const auto& offsets = is_2_32 ? collective::kOffsets232 : collective::kOffsets230;
  Address base = arguments.data();
  if (field<std::uint8_t>(base, header::kStorage) != header::kStoredInArguments) {
    throw std::runtime_error("the group has more operations than the stand-in kernel can run");
  }
  Address next_batch = base + header::kSize;
  Kernel kernel;
  for (const std::size_t id : set_bits(field<std::uint64_t>(base, header::kChannelMask))) {
    const Channel channel(layout, field<Address>(base, header::kCommunicator), id);
    const auto flags = field<batch::Flags>(next_batch);
    if (flags.type == batch::kTypePointToPoint) {
      add_transfers(kernel, channel, id, base, next_batch);
    } else {
      Address work = base + field<std::uint32_t>(next_batch, batch::kWorkOffset);
      const auto [protocol, is_tree] = method_of(nccl, flags.function, call);
      const Share share = share_of(id, work, offsets, protocol, call.width());
      if (is_tree) {
        for (const Block& block : tree_all_reduce(channel, protocol, call, share))
          kernel.push_back(block);
      } else {
        Ring ring(channel, protocol, call);
        ring.add(share);
        kernel.push_back(ring.block());
      }
    }
    next_batch += batch::kSize;
  }
  return kernel;
}

}  // namespace nccl_on_cpu
