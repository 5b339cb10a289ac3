#include "nccl/piece_decoder.h"

#include "base/fail.h"
#include "base/hash.h"
#include "delta/block_delta.h"
#include "lossless/tensor_decoder.h"
#include "nccl/history/block_copy.h"
#include "nccl/strong_coders.h"

namespace gradwire::nccl {
namespace {

void decode_tensor(ByteSpan bytes, std::span<std::uint8_t> out) {
  const frame::TensorBody body = frame::read_tensor_body(bytes, 0, 0, false, out.size());
  if (body.header.bytes() != out.size())
    fail(ErrorKind::corrupt, "its tensor does not have {} bytes", out.size());
  thread_local lossless::Scratch scratch;
  lossless::TensorDecoder(body, false).decode_all(out, scratch);
}

void fill_with(std::uint64_t word, std::span<std::uint8_t> block) {
  std::size_t at = 0;
  for (; at + sizeof word <= block.size(); at += sizeof word) store(&block[at], word);
  std::memcpy(block.data() + at, &word, block.size() - at);
}

history::Trailer trailer_of(ByteSpan payload) {
  if (payload.size() < sizeof(history::Trailer)) fail(ErrorKind::corrupt, "it has no trailer");
  return load<history::Trailer>(payload.last(sizeof(history::Trailer)).data());
}

/// Returns the records' bodies. The rest of the payload has to be the trailer, if there is one.
std::array<ByteSpan, kMaxBlocks> read_bodies(ByteReader& in, const BlockTable& table,
                                             ByteSpan piece) {
  std::array<ByteSpan, kMaxBlocks> bodies;
  for (std::size_t i = 0; i < block_count(piece.size()); ++i) {
    const BlockRecord& record = table[i];
    bodies[i] = in.bytes("block", record.body_bytes);
    if (record.page + history::pages_for(blocks_of(piece, i).size()) > history::kSegmentPages)
      fail(ErrorKind::corrupt, "a block does not fit into slot {}:{}", record.segment, record.page);
  }
  if (uses_slots(table)) in.bytes("trailer", sizeof(history::Trailer));
  in.expect_end("piece");
  return bodies;
}

}  // namespace

std::uint64_t PieceDecoder::checksum(ByteSpan piece) const {
  std::uint64_t value = 0;
  for (std::size_t i = 0; i < block_count(piece.size()); ++i)
    value = extend_checksum(value, hash64(blocks_of(piece, i)));
  return value;
}

bool PieceDecoder::restore(const BlockRecord& record, ByteSpan body,
                           std::span<std::uint8_t> block) {
  const history::Memory memory = history_.find(record.segment);
  if (!memory) return false;
  std::uint8_t* const stored = address_of(memory, {.page = record.page});
  if (record.kind == BlockKind::delta) {
    delta::apply_block(body, stored, block);
  } else {
    history::copy_block({stored, block.size()}, block.data());
    if (record.kind == BlockKind::reference) return true;
    if (!apply_strong_delta(body, block)) return false;
    history::copy_block(block, stored);
  }
  history_.record_write(memory);
  return true;
}

bool PieceDecoder::can_resume(ByteSpan payload) {
  return history_.is_answered(trailer_of(payload).ticket);
}

PieceDecoder::Outcome PieceDecoder::decode(ByteSpan payload, std::uint64_t checksum,
                                           std::span<std::uint8_t> piece) {
  ByteReader in(payload);
  const std::size_t count = block_count(piece.size());
  const ByteSpan records = in.bytes("table", count * sizeof(BlockRecord));
  BlockTable table{};
  std::ranges::copy(records, reinterpret_cast<std::uint8_t*>(table.data()));
  const auto bodies = read_bodies(in, table, piece);
  std::uint64_t value = hash64(records);
  history::Trailer trailer;
  std::optional<ByteReader> resent;
  std::optional<Bytes> resent_bytes;
  if (uses_slots(table)) {
    trailer = trailer_of(payload);
    value = extend_checksum(value, trailer.history ^ trailer.ticket);
    resent_bytes = history_.begin_piece(trailer);
    if (resent_bytes) resent.emplace(*resent_bytes);
  }

  std::array<std::uint32_t, kMaxBlocks> sources{};
  std::size_t source_count = 0;
  std::size_t tensor_end = 0;
  bool is_complete = true;
  for (std::size_t i = 0; i < count; ++i) {
    const auto [segment, page, kind, body_bytes] = table[i];
    const ByteSpan body = bodies[i];
    const std::span block = blocks_of(piece, i);
    const bool is_stored = segment != 0 && trailer.ticket != 0 &&
                           (kind == BlockKind::delta || kind == BlockKind::strong_delta ||
                            (kind == BlockKind::reference && body.empty()));
    if (is_stored && resent) {
      std::ranges::copy(resent->bytes("resent block", block.size()), block.begin());
    } else if (is_stored) {
      sources[source_count++] = segment;
      is_complete &= restore(table[i], body, block);
    } else if (kind == BlockKind::tensor) {
      tensor_end = i + 1;
      while (tensor_end < count && table[tensor_end].kind == BlockKind::continued) ++tensor_end;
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
    if (!is_stored && segment != 0) history_.store({.segment = segment, .page = page}, block);
  }
  if (is_complete && value == checksum) {
    if (trailer.ticket != 0) history_.acknowledge(trailer.ticket, piece.size());
    return Outcome::restored;
  }
  if (source_count == 0) return Outcome::damaged;
  history_.request(trailer.ticket, std::span(sources).first(source_count));
  return Outcome::postponed;
}

}  // namespace gradwire::nccl
