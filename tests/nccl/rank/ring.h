#pragma once

#include <cstddef>
#include <span>

#include "block.h"
#include "channel.h"

namespace nccl_on_cpu {

/// One pass around the ring, with a chunk for each rank. Chunks are cut off at the end of `data`.
struct Round {
  std::span<std::byte> data;
  std::size_t begin;
  std::size_t chunk_bytes;
  std::size_t stride;
};

/// A channel's share of an all-reduce in place: a reduce-scatter and an all-gather for each round.
Block ring_all_reduce(const Channel& channel, Protocol protocol, const DataType& type,
                      std::span<const Round> rounds);

}  // namespace nccl_on_cpu
