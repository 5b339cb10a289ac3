#include "ring.h"

#include <algorithm>

namespace nccl_on_cpu {
namespace {

/// Simple sends every chunk as two slices, of which the second is empty if the chunk is small.
std::size_t slice_bytes(const Connection::Shape& shape, std::size_t chunk, std::size_t width) {
  if (shape.protocol != Protocol::simple) return chunk;
  const std::size_t largest = shape.buffer_bytes / Connection::kSlots * shape.steps_per_slice;
  return std::max(round_up(divide_up(chunk, shape.slices_per_chunk), 16 * width), largest / 32);
}

}  // namespace

Block ring_all_reduce(const Channel& channel, Protocol protocol, const DataType& type,
                      std::span<const Round> rounds) {
  Connection::Shape shape{.protocol = protocol, .buffer_bytes = channel.buffer_bytes(protocol)};
  if (protocol == Protocol::simple) shape.steps_per_slice = shape.slices_per_chunk = 2;
  Block block;
  block.in = channel.from(channel.ring_previous(), Channel::Use::collective, shape);
  block.out = channel.to(channel.ring_next(), Channel::Use::collective, shape);
  block.type = &type;

  const std::size_t ranks = channel.rank_count();
  const std::size_t last_hop = 2 * ranks - 2;
  for (const Round& round : rounds) {
    for (std::size_t hop = 0; hop <= last_hop; ++hop) {
      const std::size_t index = (channel.ring_index() + last_hop + 1 - hop) % ranks;
      const auto chunk = clipped(round.data, round.begin + index * round.stride, round.chunk_bytes);
      const std::size_t size = slice_bytes(shape, chunk.size(), type.width);
      for (std::size_t i = 0; i < shape.slices_per_chunk; ++i) {
        block.slices.push_back({
            .data = clipped(chunk, i * size, size),
            .receives = hop > 0,
            .adds = hop > 0 && hop < ranks,
            .stores = hop + 1 >= ranks,
            .sends = hop < last_hop,
        });
      }
    }
  }
  return block;
}

}  // namespace nccl_on_cpu
