// Sends, receives and merged broadcasts.
#include <algorithm>
#include <cstdint>

#include "work_2_30.h"

namespace cuda_on_cpu {
namespace {

// ncclDevWorkP2p, which holds a send and a receive.
namespace transfer {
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

// ncclDevWorkBcast.
namespace merged {
constexpr std::size_t kHopsFromRoot = 0;
constexpr std::size_t kChunk = 4;
constexpr std::size_t kInput = 8;
constexpr std::size_t kOutput = 16;
constexpr std::size_t kBytes = 24;
}  // namespace merged

/// A chunk size is a floating-point number with five bits of exponent and three of mantissa.
std::size_t chunk_bytes(std::uint8_t code) {
  const std::size_t mantissa = code % 8U;
  return code < 8 ? mantissa : (8 + mantissa) << (code / 8U - 1);
}

/// This channel's share of a send or a receive, which has no slices if it takes no part.
Block send_or_receive(const Channel& channel, Address work, const transfer::Side& side) {
  const std::size_t parts = field<std::uint8_t>(work, side.channels);
  const std::size_t part = (channel.id() - field<std::uint8_t>(work, transfer::kFirstChannel)) %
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
  const std::span whole(pointer_field(work, side.buffer), field<std::size_t>(work, side.size));
  const std::size_t share = round_up(divide_up(whole.size(), parts), 4096);
  const auto data = clipped(whole, part * share, share);
  if (peer == channel.rank()) {  // The sending side copies, and the receiving side does nothing.
    Address to = pointer_field(work, transfer::kSides[1].buffer) + part * share;
    if (side.sends) block.slices = {{.size = data.size(), .input = data.data(), .output = to}};
    return block;
  }
  if (side.sends) {
    block.out = {channel.to(peer, Channel::Use::point_to_point, shape)};
  } else {
    block.in = {channel.from(peer, Channel::Use::point_to_point, shape)};
  }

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

}  // namespace

void add_transfer(Stage& stage, const Channel& channel, Address work) {
  for (const transfer::Side& side : transfer::kSides) {
    stage.push_back(send_or_receive(channel, work, side));
  }
}

/// The broadcasts take turns on the ring, with one chunk each.
Block merged_broadcasts(const Channel& channel, std::span<std::byte> works, Protocol protocol) {
  const Connection::Shape shape{
      .protocol = protocol,
      .buffer_bytes = channel.buffer_bytes(protocol),
  };
  const std::size_t last_hop = channel.rank_count() - 1;
  Block block;
  block.in = {channel.from(channel.ring_rank(last_hop), Channel::Use::collective, shape)};
  block.out = {channel.to(channel.ring_rank(1), Channel::Use::collective, shape)};
  for (std::size_t turn = 0;; ++turn) {
    const std::size_t before = block.slices.size();
    for (std::size_t i = 0; i < works.size(); i += kBroadcastBytes) {
      Address work = &works[i];
      const std::size_t hops = field<unsigned>(work, merged::kHopsFromRoot);
      const std::size_t chunk = field<unsigned>(work, merged::kChunk);
      const std::size_t size = field<std::size_t>(work, merged::kBytes);
      const std::size_t at = turn * chunk;
      if (at >= size) continue;
      block.slices.push_back({
          .size = std::min(chunk, size - at),
          .input = hops == 0 ? pointer_field(work, merged::kInput) + at : nullptr,
          .output = pointer_field(work, merged::kOutput) + at,
          .receives = hops > 0,
          .sends = hops < last_hop,
      });
    }
    if (block.slices.size() == before) return block;
  }
}

}  // namespace cuda_on_cpu
