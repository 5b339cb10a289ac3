// Synthetic weights, and both ends of a history without the transport between them.
#pragma once

#include "nccl/coding/piece_decoder.h"
#include "nccl/coding/piece_encoder.h"
#include "support/transport_testing.h"

namespace gradwire::testing {

/// Returns bf16 values with random signs and fractions, and the exponents of a few octaves.
inline Bytes random_weights(std::size_t size, std::mt19937_64& random) {
  Bytes bytes(size + 8);
  for (std::size_t at = 0; at < size; at += 8)
    store(&bytes[at], (random() & 0x81FF81FF81FF81FFU) | 0x3C003C003C003C00U);
  bytes.resize(size);
  return bytes;
}

/// Moves this share of the 16-bit words as an optimizer does: by more than k units in 1 of 2k
/// cases.
inline void change_words(std::span<std::uint8_t> bytes, double share, std::mt19937_64& random) {
  if (share == 0) return;
  const auto gaps = static_cast<std::size_t>(2 / share - 1);
  for (std::size_t at = 2 * (random() % gaps); at + 1 < bytes.size();) {
    const std::uint64_t bits = random();
    const std::uint64_t units = 1 + 512 / (1 + (bits >> 54U));
    const std::uint64_t word = load<std::uint16_t>(&bytes[at]);
    store(&bytes[at],
          static_cast<std::uint16_t>((bits >> 32U) % 2 == 0 ? word + units : word - units));
    at += 2 * (1 + static_cast<std::uint32_t>(bits) % gaps);
  }
}

/// Each piece is a message of its own.
class HistoryPair {
 public:
  using Monitor = std::shared_ptr<nccl::history::Monitor>;
  static constexpr std::size_t kPieceBytes = std::size_t{128} << 10U;

  HistoryPair(const Monitor& sending, const Monitor& receiving)
      : encoder_(sending), decoder_(receiving) {
    for (const Monitor& monitor : {sending, receiving})
      if (monitor) monitor->start();
    encoder_.set_peer(decoder_.history_owner());
    if (!receiving) next_.obstacle = transport::Obstacle::peer_has_no_history;
  }

  /// Throws unless the decoder's checksum is the encoder's. `out` is used as a ring.
  transport::Tally transfer(ByteSpan data, std::span<std::uint8_t> out,
                            std::size_t piece_bytes = kPieceBytes) {
    transport::Tally tally;
    for (std::size_t at = 0; at < data.size(); at += piece_bytes) {
      next_.data = data.subspan(at, std::min(piece_bytes, data.size() - at));
      const std::span target = out.subspan(at % out.size(), next_.data.size());
      transport::Tally sent;
      Outcome outcome = transfer_piece(next_, target, sent);
      if (outcome == Outcome::lost)
        outcome = transfer_piece({.data = next_.data, .is_repeat = true}, target, sent);
      if (outcome != Outcome::restored) throw Error(ErrorKind::corrupt, "the checksums differ");
      decoder_.set_complete_messages(++next_.message);
      tally += sent;
    }
    return tally;
  }

  void try_strong_coders() { next_.tries_strong = {.tensor = true, .delta = true}; }
  /// The choices in this piece apply to all further ones.
  transport::OutgoingPiece& next_piece() { return next_; }
  nccl::PieceDecoder& decoder() { return decoder_; }

  /// Returns the size of the payloads since the last call.
  std::size_t take_payload_bytes() { return std::exchange(payload_bytes_, 0); }

 private:
  using Outcome = transport::Decoder::Outcome;

  Outcome transfer_piece(const transport::OutgoingPiece& piece, std::span<std::uint8_t> target,
                         transport::Tally& tally) {
    const transport::EncodedPiece encoded = encoder_.encode(piece, buffer_);
    const ByteSpan payload = ByteSpan(buffer_).first(encoded.payload_bytes);
    payload_bytes_ += payload.empty() ? target.size() : payload.size();
    tally = encoded.tally;
    if (payload.empty()) {
      std::ranges::copy(piece.data, target.begin());
      return decoder_.checksum(target) == encoded.checksum ? Outcome::restored : Outcome::damaged;
    }
    const Outcome outcome = decoder_.decode(payload, encoded.checksum, piece.message, target);
    for (const transport::LostSegment& loss : decoder_.take_losses()) encoder_.on_loss(loss);
    return outcome;
  }

  nccl::PieceEncoder encoder_;
  nccl::PieceDecoder decoder_;
  transport::OutgoingPiece next_;
  Bytes buffer_ = Bytes(transport::kMaxPieceBytes + transport::kCodecSlackBytes);
  std::size_t payload_bytes_ = 0;
};

/// The node has 64 GB free, whatever the machine has.
inline nccl::history::Settings history_settings(std::optional<std::int64_t> budget = std::nullopt) {
  return {
      .budget_bytes = budget,
      .read_limits = [] { return std::vector<MemoryLimit>{{.available = 64'000'000'000}}; },
      .check_interval = std::chrono::milliseconds(2),
  };
}

inline HistoryPair::Monitor history_monitor(std::optional<std::int64_t> budget = std::nullopt) {
  return std::make_shared<nccl::history::Monitor>(history_settings(budget));
}

}  // namespace gradwire::testing
