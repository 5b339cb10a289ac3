#include "nccl/piece_decoder.h"

#include "base/fail.h"
#include "base/hash.h"
#include "delta/block_delta.h"
#include "lossless/tensor_decoder.h"
#include "nccl/block_table.h"
#include "nccl/history/block_copy.h"

namespace gradwire::nccl {
namespace {

void decode_tensor(ByteSpan bytes, std::span<std::uint8_t> out) {
  const frame::TensorBody body = frame::read_tensor_body(bytes, 0, 0, false, out.size());
  const frame::TensorHeader& header = body.header;
  if (header.dims.size() != 1 || header.dims[0] * header.element_bytes() != out.size())
    fail(ErrorKind::corrupt, "its tensor is not a vector of {} bytes", out.size());
  thread_local lossless::Scratch scratch;
  lossless::TensorDecoder(body, false).decode_all(out, scratch);
}

void fill_with(std::uint64_t word, std::span<std::uint8_t> block) {
  std::size_t at = 0;
  for (; at + sizeof word <= block.size(); at += sizeof word) store(&block[at], word);
  std::memcpy(block.data() + at, &word, block.size() - at);
}

}  // namespace

std::uint64_t PieceDecoder::checksum(ByteSpan piece) const {
  std::uint64_t value = 0;
  for (std::size_t i = 0; i < block_count(piece.size()); ++i)
    value = extend_checksum(value, hash64(blocks_of(piece, i)));
  return value;
}

std::uint64_t PieceDecoder::decode(ByteSpan payload, std::span<std::uint8_t> piece) {
  ByteReader in(payload);
  const std::size_t count = block_count(piece.size());
  const ByteSpan table = in.bytes("table", count * sizeof(BlockRecord));
  const auto record_at = [&](std::size_t i) {
    return load<BlockRecord>(&table[i * sizeof(BlockRecord)]);
  };
  std::uint64_t value = hash64(table);
  std::size_t tensor_end = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const auto [segment, page, kind, body_bytes] = record_at(i);
    const history::Slot slot{.segment = segment, .page = page};
    const ByteSpan body = in.bytes("block", body_bytes);
    const std::span block = blocks_of(piece, i);
    const bool is_stored =
        kind == BlockKind::delta || (kind == BlockKind::reference && body.empty());
    if (is_stored) {
      const history::Memory stored = history_.find(slot, block.size());
      if (kind == BlockKind::delta) delta::apply_block(body, stored.get(), block);
      if (kind == BlockKind::reference)
        history::copy_block({stored.get(), block.size()}, block.data());
    } else if (kind == BlockKind::tensor) {
      tensor_end = i + 1;
      while (tensor_end < count && record_at(tensor_end).kind == BlockKind::continued) ++tensor_end;
      decode_tensor(body, blocks_of(piece, i, tensor_end - i));
    } else if (kind == BlockKind::plain && body.size() == block.size()) {
      std::ranges::copy(body, block.begin());
    } else if (kind == BlockKind::constant && body.size() == kConstantBytes) {
      fill_with(load<std::uint64_t>(body.data()), block);
    } else if (i >= tensor_end || !body.empty()) {
      fail(ErrorKind::corrupt, "block {} cannot have kind {} and a body of {} bytes", i,
           static_cast<unsigned>(kind), body.size());
    }
    value = extend_checksum(value, hash64(block));
    if (!is_stored && segment != 0) history_.store(slot, block);
  }
  in.expect_end("piece");
  return value;
}

}  // namespace gradwire::nccl
