#include "ring.h"

#include <algorithm>

namespace cuda_on_cpu {

using Kind = Collective::Kind;

Ring::Ring(const Channel& channel, Protocol protocol, const Collective& call)
    : channel_(channel),
      call_(call),
      shape_{.protocol = protocol, .buffer_bytes = channel.buffer_bytes(protocol)} {
  if (protocol == Protocol::simple && call.kind != Kind::broadcast && call.kind != Kind::reduce) {
    shape_.steps_per_slice = shape_.slices_per_chunk = 2;
  }
  const std::size_t previous = channel.ring_rank(channel.rank_count() - 1);
  block_.in = {channel.from(previous, Channel::Use::collective, shape_)};
  block_.out = {channel.to(channel.ring_rank(1), Channel::Use::collective, shape_)};
  block_.reduction = call.reduction();
  block_.scale = call.type->scale;
  block_.factor = call.factor;
}

void Ring::add(const Share& share) {
  const std::size_t chunks = call_.kind == Kind::all_reduce ? channel_.rank_count() : 1;
  for (std::size_t at = share.begin; at < share.end; at += chunks * share.chunk_bytes) {
    const std::size_t size = std::min(share.chunk_bytes, divide_up(share.end - at, chunks));
    if (call_.kind == Kind::all_reduce) {
      const std::size_t aligned = round_up(size, 16);
      add_all_reduce_round({.begin = at, .end = share.end, .chunk_bytes = aligned}, aligned);
    } else {
      add_round(at, size);
    }
  }
}

void Ring::add_all_reduce_round(const Share& round, std::size_t stride) {
  const std::size_t ranks = channel_.rank_count();
  const std::size_t last_hop = 2 * ranks - 2;
  for (std::size_t hop = 0; hop <= last_hop; ++hop) {
    const std::size_t index = (channel_.ring_index() + last_hop + 1 - hop) % ranks;
    const std::size_t at = std::min(round.begin + index * stride, round.end);
    add_chunk({
        .size = std::min(round.chunk_bytes, round.end - at),
        .input = hop < ranks ? call_.input.data() + at : nullptr,
        .output = hop + 1 >= ranks ? call_.output.data() + at : nullptr,
        .receives = hop > 0,
        .sends = hop < last_hop,
    });
  }
}

/// An all-gather is a broadcast from every rank, and a reduce-scatter a reduction to every rank.
/// A chunk has made `hop` hops when it gets here.
void Ring::add_round(std::size_t offset, std::size_t size) {
  const std::size_t ranks = channel_.rank_count();
  const bool reduces = call_.kind == Kind::reduce || call_.kind == Kind::reduce_scatter;
  const bool has_one_root = call_.kind == Kind::reduce || call_.kind == Kind::broadcast;
  for (std::size_t hop = 0; hop < ranks; ++hop) {
    const std::size_t root = channel_.ring_rank(ranks - hop - (reduces ? 1 : 0));
    if (has_one_root && root != call_.root) continue;
    const std::size_t part = has_one_root ? 0 : root;
    Slice chunk{.size = size, .receives = hop > 0, .sends = hop + 1 < ranks};
    if (reduces) {
      chunk.input = &call_.input[part * call_.output.size() + offset];
      if (!chunk.sends) chunk.output = &call_.output[offset];
    } else {
      if (!chunk.receives) chunk.input = &call_.input[offset];
      chunk.output = &call_.output[part * call_.input.size() + offset];
    }
    add_chunk(chunk);
  }
}

/// If a chunk travels as two slices and is small, the second one is empty.
void Ring::add_chunk(Slice chunk) {
  const std::size_t largest = shape_.buffer_bytes / Connection::kSlots * shape_.steps_per_slice;
  const std::size_t even = divide_up(chunk.size, shape_.slices_per_chunk);
  const std::size_t size = std::max(round_up(even, 16 * call_.width()), largest / 32);
  for (std::size_t i = 0; i < shape_.slices_per_chunk; ++i) {
    Slice& slice = block_.slices.emplace_back(chunk);
    slice.size = std::min(size, chunk.size);
    chunk.size -= slice.size;
    if (chunk.input != nullptr) chunk.input += slice.size;
    if (chunk.output != nullptr) chunk.output += slice.size;
  }
}

}  // namespace cuda_on_cpu
