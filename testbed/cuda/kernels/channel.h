#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "connection.h"
#include "cuda/runtime/bytes.h"
#include "layout.h"

namespace cuda_on_cpu {

/// One channel of a communicator, as NCCL describes it to the device.
class Channel {
 public:
  /// Collectives and point-to-point operations have separate connections.
  enum class Use { collective, point_to_point };
  using Peers = std::vector<std::size_t>;

  Channel(const Layout& layout, Address communicator, std::size_t id)
      : layout_(&layout),
        id_(id),
        communicator_(communicator),
        channel_(pointer_field(communicator, layout.communicator.channels) +
                 id * layout.channel.size) {}

  std::size_t id() const { return id_; }
  std::size_t rank() const { return number(communicator_, 0); }
  std::size_t rank_count() const { return number(communicator_, layout_->communicator.rank_count); }
  std::size_t ring_index() const { return number(channel_, layout_->channel.ring_index); }
  /// The rank that is this many hops further along the ring.
  std::size_t ring_rank(std::size_t hops) const {
    return number(pointer_field(channel_, layout_->channel.ring_ranks),
                  hops % rank_count() * sizeof(int));
  }

  /// The root has none.
  Peers tree_parent() const { return peers(layout_->channel.tree_up, 1); }
  Peers tree_children() const { return peers(layout_->channel.tree_up + sizeof(int), 3); }

  std::size_t buffer_bytes(Protocol protocol) const {
    const auto index = static_cast<std::size_t>(protocol);
    return number(communicator_, layout_->communicator.buffer_sizes + index * sizeof(int));
  }

  Connection to(std::size_t peer, Use use, const Connection::Shape& shape) const {
    return connection(peer, static_cast<std::size_t>(use), shape);
  }

  Connection from(std::size_t peer, Use use, const Connection::Shape& shape) const {
    return connection(peer, 2 + static_cast<std::size_t>(use), shape);
  }

 private:
  static std::size_t number(Address base, std::size_t offset) {
    return field<unsigned>(base, offset);
  }

  Peers peers(std::size_t offset, std::size_t capacity) const {
    Peers found;
    for (const int peer : std::span(&field<int>(channel_, offset), capacity)) {
      if (peer >= 0) found.push_back(static_cast<std::size_t>(peer));
    }
    return found;
  }

  Connection connection(std::size_t peer, std::size_t index, const Connection::Shape& shape) const {
    Address connections =
        pointer_field(pointer_field(channel_, layout_->channel.peers), peer * sizeof(Address));
    return {*layout_, connections + index * layout_->connection.size, shape};
  }

  const Layout* layout_;
  std::size_t id_;
  Address communicator_;
  Address channel_;
};

}  // namespace cuda_on_cpu
