// Runs both ends of a history through the events that the input names: changed and copied weights,
// lost memory, forged losses, new connections and edited payloads. A piece that the decoder
// accepts must be right, and it must accept every piece that nothing has tampered with.

#include "fuzz_input.h"
#include "support/history_testing.h"

namespace {

using namespace gradwire;
using namespace nccl::history;
using Outcome = transport::Decoder::Outcome;

class FuzzedConnection {
 public:
  explicit FuzzedConnection(const std::shared_ptr<Monitor>& monitor)
      : encoder_(monitor), decoder_(monitor) {
    encoder_.set_peer(decoder_.history_owner());
  }

  void forward_losses() {
    for (const transport::LostSegment& loss : decoder_.take_losses()) encoder_.on_loss(loss);
  }

  void forge_loss(fuzz::FuzzInput& input) {
    const auto segment = static_cast<std::uint32_t>(input.signed_between(-2, 5));
    encoder_.on_loss({.segment = segment, .is_memory_short = input.flag()});
  }

  void erase_page(std::uint32_t segment, std::uint16_t page) {
    const std::shared_ptr<StoredBlocks> blocks = decoder_.stored_blocks();
    if (const Memory memory = blocks ? blocks->find(segment) : nullptr)
      std::memset(address_of(memory, {.page = page}), 0, kPageBytes);
  }

  /// Returns false if the connection has failed.
  bool transfer(const Bytes& piece, fuzz::FuzzInput& input) {
    Outcome outcome = send(piece, false, input);
    if (outcome == Outcome::lost) outcome = send(piece, true, input);
    fuzz::expect(outcome == Outcome::restored || is_tampered_, "an unedited piece is accepted");
    decoder_.set_complete_messages(++messages_);
    return outcome == Outcome::restored;
  }

 private:
  Outcome send(const Bytes& piece, bool is_repeat, fuzz::FuzzInput& input) try {
    Bytes buffer(piece.size() + 2 * transport::kCodecSlackBytes);
    const bool is_strong = (piece.size() / 2 + messages_) % 2 == 0;
    const auto encoded = encoder_.encode(
        {
            .data = piece,
            .message = messages_,
            .is_repeat = is_repeat,
            .tries_strong = {.tensor = is_strong, .delta = is_strong},
        },
        buffer);
    const std::span payload = std::span(buffer).first(encoded.payload_bytes);
    if (payload.empty()) return Outcome::restored;
    for (std::uint8_t edit = input.u8(); edit >= 240; edit = input.u8()) {
      is_tampered_ = true;
      const std::size_t at = input.between(0, edit % 2 == 0 ? 40 : 50000) % payload.size();
      payload[edit % 4 == 0 ? payload.size() - 1 - at : at] = input.u8();
    }
    Bytes restored(piece.size());
    const Outcome outcome = decoder_.decode(payload, encoded.checksum, messages_, restored);
    fuzz::expect(outcome != Outcome::restored || restored == piece, "an accepted piece is right");
    return outcome;
  } catch (const Error&) {
    return Outcome::damaged;
  }

  nccl::PieceEncoder encoder_;
  nccl::PieceDecoder decoder_;
  std::uint64_t messages_ = 0;
  bool is_tampered_ = false;
};

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  fuzz::FuzzInput input(data, std::min<std::size_t>(size, 200));
  std::mt19937_64 random(input.u8());
  const auto monitor = testing::history_monitor(input.between(1, 3) * kSegmentBytes);
  std::array<Bytes, 3> tensors;
  for (Bytes& tensor : tensors) tensor = testing::random_weights(input.between(1, 40000), random);
  std::unique_ptr<FuzzedConnection> connection;
  while (input.left() > 0) {
    if (!connection) connection = std::make_unique<FuzzedConnection>(monitor);
    Bytes& tensor = tensors[input.between(0, 2)];
    const auto event = input.between(0, 31);
    if (event != 1) connection->forward_losses();
    if (event == 2) tensor = Bytes(tensors[0]);
    if (event == 3) connection->forge_loss(input);
    if (event == 4) connection->erase_page(1 + input.u8() % 3U, input.u8() % 24);
    if (event == 5) monitor->registry().check({.excess_share = input.u8() / 255.0});
    if (event >= 20) testing::change_words(tensor, std::pow(input.u8() / 255.0, 2), random);
    if (event == 6 || !connection->transfer(tensor, input)) connection.reset();
  }
  return 0;
}
