#pragma once

#include <cstddef>

#include "block.h"
#include "channel.h"
#include "collective.h"

namespace cuda_on_cpu {

/// Lists the slices of a collective on one channel's ring.
class Ring {
 public:
  Ring(const Channel& channel, Protocol protocol, const Collective& call);

  void add(const Share& share);
  /// One pass of an all-reduce, with a chunk for each rank. The chunks are `stride` bytes apart.
  void add_all_reduce_round(const Share& round, std::size_t stride);

  const Block& block() const { return block_; }

 private:
  void add_round(std::size_t offset, std::size_t size);
  void add_chunk(Slice chunk);

  Channel channel_;
  Collective call_;
  Connection::Shape shape_;
  Block block_;
};

}  // namespace cuda_on_cpu
