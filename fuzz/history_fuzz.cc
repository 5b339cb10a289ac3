// Feeds the decoder stores, references and deltas, with edits. Every
// piece must be restored or refused with an Error, and an unedited one must be right.

#include "delta/block_delta.h"
#include "fuzz_input.h"
#include "nccl/block_table.h"
#include "support/history_testing.h"

namespace {

using namespace gradwire;
using nccl::BlockKind;

/// Connecting takes longer than a run, so all runs share one connection and its first segments.
struct Receiving {
  nccl::PieceDecoder decoder{testing::history_monitor(2 * nccl::history::kSegmentBytes)};
  nccl::history::ControlSocket control;
};

Receiving& receiving() {
  static Receiving end;
  if (!end.control.is_open()) {
    auto [first, second] = testing::socket_pair();
    end.control = nccl::history::ControlSocket(std::move(first));
    end.decoder.attach(std::move(second));
  }
  return end;
}

/// Returns a payload that turns `copy` into `piece`, and updates `copy`.
Bytes write_payload(BlockKind kind, const Bytes& piece, Bytes& copy) {
  const std::size_t count = nccl::block_count(piece.size());
  Bytes payload(count * sizeof(nccl::BlockRecord));
  for (std::size_t i = 0; i < count; ++i) {
    const ByteSpan block = nccl::blocks_of(ByteSpan(piece), i);
    Bytes body(block.size() + delta::kBlockSlackBytes);
    body.resize(
        delta::encode_block(block, nccl::blocks_of(std::span(copy), i).data(), body.data()));
    if (kind == BlockKind::plain) body.assign(block.begin(), block.end());
    if (kind == BlockKind::reference) body.clear();
    const nccl::BlockRecord record{
        .segment = 1,
        .page = static_cast<std::uint16_t>(504 - 8 * i),
        .kind = kind,
        .body_bytes = static_cast<std::uint32_t>(body.size()),
    };
    store(&payload[i * sizeof record], record);
    ByteWriter(payload).bytes(body);
  }
  return payload;
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using nccl::history::Notice;
  fuzz::FuzzInput input(data, size);
  auto& [decoder, control] = receiving();
  while (const std::optional<Notice> notice = control.receive())
    if (notice->segment != 1)
      control.send({.kind = Notice::Kind::release, .segment = notice->segment});

  std::mt19937_64 random(input.u8());
  Bytes piece = testing::random_weights(input.between(1, 40000), random);
  Bytes copy = piece;
  bool is_edited = false;
  for (const BlockKind kind : {BlockKind::plain, BlockKind::delta, BlockKind::reference}) {
    if (kind == BlockKind::delta)
      testing::change_words(piece, std::pow(input.u8() / 255.0, 2), random);
    Bytes payload = write_payload(kind, piece, copy);
    for (std::uint8_t edit = input.u8(); kind != BlockKind::plain && edit >= 128;
         edit = input.u8()) {
      is_edited = true;
      payload[input.between(0, edit % 2 == 0 ? 40 : 50000) % payload.size()] = input.u8();
    }
    const std::size_t payload_bytes = payload.size();
    payload.resize(payload_bytes + transport::kCodecSlackBytes);
    try {
      Bytes restored(piece.size());
      decoder.decode(ByteSpan(payload).first(payload_bytes), restored);
      fuzz::expect(is_edited || restored == piece, "an unedited piece is restored");
    } catch (const Error&) {
      fuzz::expect(is_edited, "an unedited piece is accepted");
    }
  }
  return 0;
}
