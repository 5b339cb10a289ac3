#include "gradwire/libtorch/pieces.h"

#include "base/bytes.h"

namespace gradwire::mpi::detail {

Bytes pack_pieces(std::span<const ByteSpan> pieces) {
  std::size_t size = 0;
  for (const ByteSpan piece : pieces) size += sizeof(std::uint64_t) + piece.size();
  Bytes packed;
  packed.reserve(size);
  ByteWriter out(packed);
  for (const ByteSpan piece : pieces) {
    out.u64(piece.size());
    out.bytes(piece);
  }
  return packed;
}

std::vector<ByteSpan> unpack_pieces(ByteSpan packed) {
  std::vector<ByteSpan> pieces;
  for (ByteReader in(packed); in.left() > 0;)
    pieces.push_back(in.bytes("piece of the model", in.u64("size of a piece")));
  return pieces;
}

}  // namespace gradwire::mpi::detail
