#include "gradwire/libtorch/parcel.h"

#include "base/bytes.h"

namespace gradwire::mpi::detail {

Bytes pack_parcel(std::span<const ByteSpan> pieces) {
  std::size_t size = 0;
  for (const ByteSpan piece : pieces) size += sizeof(std::uint64_t) + piece.size();
  Bytes parcel;
  parcel.reserve(size);
  ByteWriter out(parcel);
  for (const ByteSpan piece : pieces) {
    out.u64(piece.size());
    out.bytes(piece);
  }
  return parcel;
}

std::vector<ByteSpan> unpack_parcel(ByteSpan parcel) {
  std::vector<ByteSpan> pieces;
  for (ByteReader in(parcel); in.left() > 0;)
    pieces.push_back(in.bytes("piece of the model", in.u64("size of a piece")));
  return pieces;
}

}  // namespace gradwire::mpi::detail
