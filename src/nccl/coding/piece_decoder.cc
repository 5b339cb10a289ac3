#include "nccl/coding/piece_decoder.h"

#include "base/fail.h"
#include "base/hash.h"
#include "delta/block_delta.h"
#include "lossless/sums/coder.h"
#include "lossless/tensor_decoder.h"
#include "nccl/coding/strong_coders.h"
#include "nccl/history/block_copy.h"

namespace gradwire::nccl {
namespace {

void decode_run(BlockKind kind, ByteSpan bytes, std::span<std::uint8_t> out) {
  if (kind == BlockKind::sums) {
    thread_local lossless::sums::Memory memory;
    lossless::sums::decode(bytes, memory, out);
    return;
  }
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

/// Returns the records' bodies.
std::array<ByteSpan, kMaxBlocks> read_bodies(ByteReader& in, const BlockTable& table,
                                             ByteSpan piece) {
  std::array<ByteSpan, kMaxBlocks> bodies;
  for (std::size_t i = 0; i < block_count(piece.size()); ++i) {
    const BlockRecord& record = table[i];
    bodies[i] = in.bytes("block", record.body_bytes);
    if (record.page + history::pages_for(blocks_of(piece, i).size()) > history::kSegmentPages)
      fail(ErrorKind::corrupt, "a block does not fit into slot {}:{}", record.segment, record.page);
  }
  return bodies;
}

/// Returns false if the slot's segment has no memory.
bool restore_block(history::StoredBlocks& blocks, const BlockRecord& record, ByteSpan body,
                   std::span<std::uint8_t> block) {
  const history::Memory memory = blocks.find(record.segment);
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
  blocks.record_write(memory);
  return true;
}

}  // namespace

PieceDecoder::~PieceDecoder() {
  for (const auto& [message, segment] : releases_) blocks_->release(segment);
  if (blocks_) blocks_->disconnect();
}

history::StoredBlocks& PieceDecoder::follow(const history::Trailer& trailer,
                                            std::uint64_t message) {
  using history::Note;
  const Lock lock(mutex_);
  if (monitor_ && !blocks_) {
    history_ = trailer.history;
    blocks_ = monitor_->registry().connect(history_);
  }
  if (!blocks_ || trailer.history != history_)
    fail(ErrorKind::corrupt, "it uses a history that this connection does not have");
  if (trailer.note > Note::lifetime)
    fail(ErrorKind::corrupt, "its note has the kind {}", static_cast<unsigned>(trailer.note));
  if (trailer.note == Note::release) releases_.emplace(message, trailer.number);
  if (trailer.note == Note::demand) blocks_->set_demand(trailer.number);
  if (trailer.note == Note::lifetime) blocks_->set_lifetime(std::chrono::seconds(trailer.number));
  return *blocks_;
}

void PieceDecoder::set_complete_messages(std::uint64_t count) {
  const Lock lock(mutex_);
  for (; !releases_.empty() && releases_.begin()->first < count; releases_.erase(releases_.begin()))
    blocks_->release(releases_.begin()->second);
}

std::shared_ptr<history::StoredBlocks> PieceDecoder::stored_blocks() {
  const Lock lock(mutex_);
  return blocks_;
}

std::uint64_t PieceDecoder::checksum(ByteSpan piece) const {
  std::uint64_t value = 0;
  for (std::size_t i = 0; i < block_count(piece.size()); ++i)
    value = extend_checksum(value, hash64(blocks_of(piece, i)));
  return value;
}

std::vector<transport::LostSegment> PieceDecoder::take_losses() {
  const std::shared_ptr<history::StoredBlocks> blocks = stored_blocks();
  return blocks ? blocks->take_losses() : std::vector<transport::LostSegment>();
}

PieceDecoder::Outcome PieceDecoder::decode(ByteSpan payload, std::uint64_t checksum,
                                           std::uint64_t message, std::span<std::uint8_t> piece) {
  ByteReader in(payload);
  const std::size_t count = block_count(piece.size());
  const ByteSpan records = in.bytes("table", count * sizeof(BlockRecord));
  BlockTable table{};
  std::ranges::copy(records, reinterpret_cast<std::uint8_t*>(table.data()));
  const auto bodies = read_bodies(in, table, piece);
  std::uint64_t value = hash64(records);
  history::StoredBlocks* blocks = nullptr;
  if (uses_slots(table) || in.left() > 0) {
    const auto trailer =
        load<history::Trailer>(in.bytes("trailer", sizeof(history::Trailer)).data());
    in.expect_end("piece");
    value = extend_checksum(value, trailer);
    blocks = &follow(trailer, message);
  }

  std::array<std::uint32_t, kMaxBlocks> sources{};
  std::size_t source_count = 0;
  std::size_t tensor_end = 0;
  bool is_complete = true;
  for (std::size_t i = 0; i < count; ++i) {
    const auto [segment, page, kind, body_bytes] = table[i];
    const ByteSpan body = bodies[i];
    const std::span block = blocks_of(piece, i);
    const bool is_stored =
        segment != 0 && (kind == BlockKind::delta || kind == BlockKind::strong_delta ||
                         (kind == BlockKind::reference && body.empty()));
    if (is_stored) {
      sources[source_count++] = segment;
      is_complete &= restore_block(*blocks, table[i], body, block);
    } else if (kind == BlockKind::tensor || kind == BlockKind::sums) {
      tensor_end = i + 1;
      while (tensor_end < count && table[tensor_end].kind == BlockKind::continued) ++tensor_end;
      decode_run(kind, body, blocks_of(piece, i, tensor_end - i));
    } else if (kind == BlockKind::plain && body.size() == block.size()) {
      std::ranges::copy(body, block.begin());
    } else if (kind == BlockKind::constant && body.size() == kConstantBytes) {
      fill_with(load<std::uint64_t>(body.data()), block);
    } else if (i >= tensor_end || !body.empty()) {
      fail(ErrorKind::corrupt, "block {} cannot have kind {} and a body of {} bytes", i,
           static_cast<unsigned>(kind), body.size());
    }
    value = extend_checksum(value, hash64(block));
    if (!is_stored && segment != 0) blocks->store({.segment = segment, .page = page}, block);
  }
  if (is_complete && value == checksum) return Outcome::restored;
  for (const std::uint32_t segment : std::span(sources).first(source_count)) blocks->lose(segment);
  return source_count == 0 ? Outcome::damaged : Outcome::lost;
}

}  // namespace gradwire::nccl
