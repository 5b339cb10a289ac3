// Every rank is the root of a binomial tree. A chunk is named by its position: the distance from
// this rank to the chunk's owner. It crosses the connection whose distance is the lowest set bit of
// that position, and at the end that is nearer to the owner its position lacks this bit.
#include "pat.h"

#include <bit>
#include <map>

namespace cuda_on_cpu {
namespace {

class Pat {
 public:
  Pat(const Channel& channel, const Collective& call, const Share& share)
      : channel_(channel),
        call_(call),
        ranks_(channel.rank_count()),
        reduces_(call.kind == Collective::Kind::reduce_scatter),
        chunk_bytes_(std::min(share.chunk_bytes, share.end - share.begin)),
        per_message_(
            std::min(std::bit_floor(share.chunk_bytes / chunk_bytes_), std::bit_ceil(ranks_ / 2))),
        trees_(std::min(per_message_ * Connection::kSlots, std::bit_ceil(ranks_ / 2))),
        scratch_(std::make_shared<std::vector<std::byte>>((ranks_ + per_message_) * chunk_bytes_)) {
  }

  /// Appends the stages for `size` bytes at `offset` of each rank's part.
  void add_round(Stages& stages, std::size_t offset, std::size_t size) const {
    Block load;
    Block store;
    store.scratch = scratch_;  // This block is the last to use it.
    const std::size_t part_bytes = std::min(call_.input.size(), call_.output.size());
    for (std::size_t position = 0; position < ranks_; ++position) {
      const std::size_t in_whole = rank_at(position) * part_bytes + offset;
      if (reduces_ || position == 0) {
        add_copy(load, chunk(position), &call_.input[reduces_ ? in_whole : offset], size);
      }
      if (!reduces_ || position == 0) {
        add_copy(store, &call_.output[reduces_ ? offset : in_whole], chunk(position), size);
      }
    }
    stages.push_back({load});
    for (std::size_t power = 1; power < ranks_; power *= 2) {
      stages.push_back({exchange(reduces_ ? power : std::bit_ceil(ranks_) / 2 / power, size)});
    }
    stages.push_back({store});
  }

 private:
  using Positions = std::vector<std::size_t>;

  std::size_t rank_at(std::size_t position) const { return (channel_.rank() + position) % ranks_; }
  Address chunk(std::size_t position) const { return &(*scratch_)[position * chunk_bytes_]; }

  static void add_copy(Block& block, Address to, const std::byte* from, std::size_t size) {
    block.slices.push_back({.size = size, .input = from, .output = to});
  }

  /// Groups the positions that cross one distance into messages. The tree is cut into `trees_`
  /// subtrees, and chunks that are at the same place in different subtrees may travel together.
  auto messages(std::size_t distance) const {
    const std::size_t spacing = std::max(std::bit_ceil(ranks_) / trees_, 2 * distance);
    const std::size_t groups = divide_up(std::bit_ceil(ranks_) / spacing, per_message_);
    std::map<std::pair<std::size_t, std::size_t>, Positions> found;
    for (std::size_t position = distance; position < ranks_; position += 2 * distance) {
      const std::size_t tree = position / spacing;
      found[{position % spacing, reduces_ ? tree % groups : tree / per_message_}].push_back(
          position);
    }
    return found;
  }

  Block exchange(std::size_t distance, std::size_t size) const {
    const Connection::Shape shape{
        .protocol = Protocol::simple,
        .buffer_bytes = channel_.buffer_bytes(Protocol::simple),
    };
    const std::size_t ahead = rank_at(distance);
    const std::size_t behind = rank_at(ranks_ - distance);
    Block block;
    block.reduction = call_.reduction();
    block.in = {channel_.from(reduces_ ? behind : ahead, Channel::Use::collective, shape)};
    block.out = {channel_.to(reduces_ ? ahead : behind, Channel::Use::collective, shape)};

    Address message = chunk(ranks_);
    const auto pack = [&](const Positions& positions, std::size_t shift) {
      for (std::size_t i = 0; i < positions.size(); ++i) {
        add_copy(block, message + i * size, chunk(positions[i] - shift), size);
      }
    };
    const std::size_t received_shift = reduces_ ? distance : 0;
    for (const auto& [key, positions] : messages(distance)) {
      const std::size_t bytes = positions.size() * size;
      pack(positions, distance - received_shift);
      block.slices.push_back({.size = bytes, .input = message, .sends = true});
      if (reduces_) pack(positions, received_shift);
      Address addend = reduces_ ? message : nullptr;
      block.slices.push_back({.size = bytes, .input = addend, .output = message, .receives = true});
      for (std::size_t i = 0; i < positions.size(); ++i) {
        add_copy(block, chunk(positions[i] - received_shift), message + i * size, size);
      }
    }
    return block;
  }

  Channel channel_;
  Collective call_;
  std::size_t ranks_;
  bool reduces_;
  std::size_t chunk_bytes_, per_message_, trees_;
  std::shared_ptr<std::vector<std::byte>> scratch_;  // It has each position's chunk and a message.
};

}  // namespace

void add_pat(Stages& stages, const Channel& channel, const Collective& call, const Share& share) {
  const Pat pat(channel, call, share);
  for (std::size_t at = share.begin; at < share.end; at += share.chunk_bytes) {
    pat.add_round(stages, at, std::min(share.chunk_bytes, share.end - at));
  }
}

}  // namespace cuda_on_cpu
