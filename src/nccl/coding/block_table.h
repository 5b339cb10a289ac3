// The table at the start of a coded piece, and the piece's checksum: docs/spec/history.md.
#pragma once

#include "base/hash.h"
#include "nccl/history/slot.h"
#include "transport/wire.h"

namespace gradwire::nccl {

enum class BlockKind : std::uint16_t {
  plain,
  tensor,
  continued,
  constant,
  reference,
  delta,
  strong_delta,
  sums,
};

/// The layout in memory is that on the wire.
struct BlockRecord {
  std::uint32_t segment = 0;
  std::uint16_t page = 0;
  BlockKind kind = BlockKind::plain;
  std::uint32_t body_bytes = 0;
};

inline constexpr std::size_t kMaxBlocks = transport::kMaxPieceBytes / history::kBlockBytes;
inline constexpr std::size_t kConstantBytes = 8;

using BlockTable = std::array<BlockRecord, kMaxBlocks>;
static_assert(sizeof(BlockRecord) == 12 &&
              sizeof(BlockTable) + sizeof(history::Trailer) <= transport::kMaxPayloadOverhead);

inline bool uses_slots(const BlockTable& table) {
  return std::ranges::any_of(table, [](const BlockRecord& record) { return record.segment != 0; });
}

constexpr std::size_t block_count(std::size_t piece_bytes) {
  return (piece_bytes + history::kBlockBytes - 1) / history::kBlockBytes;
}

template <typename Byte>
std::span<Byte> blocks_of(std::span<Byte> piece, std::size_t first, std::size_t count = 1) {
  const std::span<Byte> rest = piece.subspan(first * history::kBlockBytes);
  return rest.first(std::min(rest.size(), count * history::kBlockBytes));
}

constexpr std::uint64_t extend_checksum(std::uint64_t checksum, std::uint64_t block_hash) {
  return checksum * 0x9E3779B97F4A7C15 + block_hash;
}

inline std::uint64_t extend_checksum(std::uint64_t checksum, const history::Trailer& trailer) {
  return extend_checksum(checksum, hash64(bytes_of(std::span(&trailer, 1))));
}

}  // namespace gradwire::nccl
