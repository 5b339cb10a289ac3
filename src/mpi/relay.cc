#include "mpi/relay.h"

#include <algorithm>

#include "base/fail.h"

namespace gradwire::mpi {

bool Relay::progress(std::optional<unsigned> leader) {
  if (is_done_) return false;
  if ((parcel_->root ? parcel_->root : leader) == group_->rank) {
    send();
    return true;
  }
  bool moved = false;
  while (const std::optional<Segment> piece = streams_->take_piece()) {
    ByteReader in(piece->bytes);
    const std::uint32_t root = in.u32("parcel's root");
    if (root >= group_->world) fail(ErrorKind::corrupt, "a parcel names the rank {}", root);
    is_done_ = in.u8("parcel's end") != 0;
    ByteWriter(parcel_->bytes).bytes(in.rest());
    forward(*piece, root);
    moved = true;
  }
  return moved;
}

void Relay::send() {
  constexpr std::size_t kHeaderBytes = 5;
  parcel_->bytes = parcel_->pack();
  for (ByteSpan rest = parcel_->bytes; !is_done_ && group_->world > 1;) {
    const std::size_t length = std::min(rest.size(), kFragmentBytes - kHeaderBytes);
    is_done_ = length == rest.size();
    const auto piece = std::make_shared<Bytes>();
    ByteWriter out(*piece);
    out.u32(group_->rank);
    out.u8(is_done_ ? 1 : 0);
    out.bytes(rest.first(length));
    forward({.peer = 0, .bytes = *piece, .owner = piece}, group_->rank);
    rest = rest.subspan(length);
  }
  is_done_ = true;
}

void Relay::forward(const Segment& piece, unsigned root) {
  const unsigned world = group_->world;
  const unsigned first = ((group_->rank + world - root) % world * parcel_->fan_out) + 1;
  for (unsigned child = first; child < std::min(first + parcel_->fan_out, world); ++child) {
    streams_->send_whole(
        Tag::parcel, {.peer = (child + root) % world, .bytes = piece.bytes, .owner = piece.owner});
  }
}

}  // namespace gradwire::mpi
