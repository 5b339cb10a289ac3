#pragma once

#include <cstddef>

#include "bytes.h"
#include "connection.h"
#include "layout.h"

namespace nccl_on_cpu {

/// One channel of a communicator, as NCCL describes it to the device.
class Channel {
 public:
  /// Collectives and point-to-point operations have separate connections.
  enum class Use { collective, point_to_point };

  Channel(const Layout& layout, Address communicator, std::size_t id)
      : layout_(&layout),
        communicator_(communicator),
        channel_(field<Address>(communicator, layout.communicator.channels) +
                 id * layout.channel.size) {}

  std::size_t rank_count() const { return number(communicator_, layout_->communicator.rank_count); }
  std::size_t ring_index() const { return number(channel_, layout_->channel.ring_index); }
  std::size_t ring_previous() const { return number(channel_, layout_->channel.ring_previous); }
  std::size_t ring_next() const { return number(channel_, layout_->channel.ring_next); }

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

  Connection connection(std::size_t peer, std::size_t index, const Connection::Shape& shape) const {
    Address connections = field<Address*>(channel_, layout_->channel.peers)[peer];
    return {*layout_, connections + index * layout_->connection.size, shape};
  }

  const Layout* layout_;
  Address communicator_;
  Address channel_;
};

}  // namespace nccl_on_cpu
