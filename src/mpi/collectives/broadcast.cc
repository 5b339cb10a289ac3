#include "mpi/collectives/broadcast.h"

#include <algorithm>

#include "base/fail.h"

namespace gradwire::mpi {

bool Broadcast::progress() {
  if (is_root_) {
    send();
    return true;
  }
  bool moved = false;
  while (const std::optional<Segment> piece = context_->streams.take_piece()) {
    ByteReader in(piece->bytes);
    const std::uint32_t root = in.u32("broadcast's root");
    if (root >= context_->communicator->world())
      fail(ErrorKind::corrupt, "a broadcast names the rank {}", root);
    is_done_ = in.u8("broadcast's end") != 0;
    ByteWriter(*bytes_).bytes(in.rest());
    forward(*piece, root);
    moved = true;
  }
  return moved;
}

void Broadcast::send() {
  constexpr std::size_t kHeaderBytes = 5;
  const unsigned rank = context_->communicator->rank();
  for (ByteSpan rest = *bytes_; !is_done_ && context_->communicator->world() > 1;) {
    const std::size_t length = std::min(rest.size(), kFragmentBytes - kHeaderBytes);
    is_done_ = length == rest.size();
    const auto piece = std::make_shared<Bytes>();
    ByteWriter out(*piece);
    out.u32(rank);
    out.u8(is_done_ ? 1 : 0);
    out.bytes(rest.first(length));
    forward({.peer = 0, .bytes = *piece, .owner = piece}, rank);
    rest = rest.subspan(length);
  }
  is_done_ = true;
}

void Broadcast::forward(const Segment& piece, unsigned root) {
  const unsigned world = context_->communicator->world();
  const unsigned first = ((context_->communicator->rank() + world - root) % world * fan_out_) + 1;
  for (unsigned child = first; child < std::min(first + fan_out_, world); ++child) {
    context_->streams.send_whole(
        Tag::broadcast,
        {.peer = (child + root) % world, .bytes = piece.bytes, .owner = piece.owner});
  }
}

}  // namespace gradwire::mpi
