// Several strings of bytes as one. The library implements this, as it needs no LibTorch.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace gradwire::mpi::detail {

/// Puts each piece's size before it, as a little-endian 64-bit integer.
std::vector<std::uint8_t> pack_pieces(std::span<const std::span<const std::uint8_t>> pieces);

/// Returns views of the pieces. Throws an Error if the last one is incomplete.
std::vector<std::span<const std::uint8_t>> unpack_pieces(std::span<const std::uint8_t> packed);

}  // namespace gradwire::mpi::detail
