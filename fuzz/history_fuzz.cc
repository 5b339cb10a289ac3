// Runs both ends of a history through the events that the input names: changed and copied weights,
// lost memory, forged notices, new connections and edited payloads. A piece that the decoder
// accepts must be right, and it must accept every piece that nothing has tampered with.

#include "fuzz_input.h"
#include "support/history_testing.h"

namespace {

using namespace gradwire;
using namespace nccl::history;
using Outcome = transport::Decoder::Outcome;

/// The notices pass through here, so that the input can delay them and add others.
class FuzzedConnection {
 public:
  explicit FuzzedConnection(const std::shared_ptr<Monitor>& monitor)
      : encoder_(monitor), decoder_(monitor) {
    auto [sending, first] = testing::socket_pair();
    auto [receiving, second] = testing::socket_pair();
    relay_ = {ControlSocket(std::move(first)), ControlSocket(std::move(second))};
    encoder_.attach(std::move(sending));
    decoder_.attach(std::move(receiving));
  }

  void forward_notices() {
    for (const std::size_t from : {0, 1}) {
      while (const std::optional<Notice> notice = relay_[from].receive())
        relay_[1 - from].send(*notice, relay_[from].take_body());
      relay_[1 - from].flush();
      if (!relay_[from].is_open()) relay_[1 - from].close();
    }
  }

  void forge_notice(fuzz::FuzzInput& input) {
    const Notice notice{
        .kind = static_cast<Notice::Kind>(input.between(0, 10)),
        .number = static_cast<std::uint32_t>(input.signed_between(-2, 5)),
        .value = static_cast<std::uint64_t>(input.signed_between(-2, 20)),
    };
    const bool has_body = notice.kind == Notice::Kind::resend && notice.number <= 5;
    relay_[input.between(0, 1)].send(notice, Bytes(has_body ? notice.number : 0));
    is_tampered_ = true;
  }

  void erase_page(std::uint32_t segment, std::uint16_t page) {
    if (const Memory memory = decoder_.stored_blocks().find(segment))
      std::memset(address_of(memory, {.page = page}), 0, kPageBytes);
  }

  /// Returns false if the connection has failed.
  bool transfer(const Bytes& piece, fuzz::FuzzInput& input) {
    Bytes buffer(piece.size() + 2 * transport::kCodecSlackBytes);
    const bool is_strong = (piece.size() / 2 + messages_) % 2 == 0;
    const auto encoded = encoder_.encode(
        {
            .data = piece,
            .message = messages_,
            .tries_strong = {.tensor = is_strong, .delta = is_strong},
        },
        buffer);
    encoder_.try_release(messages_, std::chrono::hours(1));
    decoder_.set_complete_messages(messages_++);
    const std::span payload = std::span(buffer).first(encoded.payload_bytes);
    if (payload.empty()) return true;
    for (std::uint8_t edit = input.u8(); edit >= 240; edit = input.u8()) {
      is_tampered_ = true;
      const std::size_t at = input.between(0, edit % 2 == 0 ? 40 : 50000) % payload.size();
      payload[edit % 4 == 0 ? payload.size() - 1 - at : at] = input.u8();
    }
    Bytes restored(piece.size());
    const bool is_accepted = decode(payload, encoded.checksum, restored);
    fuzz::expect(!is_accepted || restored == piece, "an accepted piece is right");
    fuzz::expect(is_accepted || is_tampered_, "an unedited piece is accepted");
    return is_accepted;
  }

 private:
  bool decode(ByteSpan payload, std::uint64_t checksum, Bytes& restored) try {
    const Outcome outcome = decoder_.decode(payload, checksum, restored);
    if (outcome != Outcome::postponed) return outcome == Outcome::restored;
    testing::poll_until([&] {
      forward_notices();
      return decoder_.can_resume(payload);
    });
    return decoder_.decode(payload, checksum, restored) == Outcome::restored;
  } catch (const Error&) {
    return false;
  }

  nccl::PieceEncoder encoder_;
  nccl::PieceDecoder decoder_;
  std::array<ControlSocket, 2> relay_;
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
    if (event != 1) connection->forward_notices();
    if (event == 2) tensor = Bytes(tensors[0]);
    if (event == 3) connection->forge_notice(input);
    if (event == 4) connection->erase_page(1 + input.u8() % 3U, input.u8() % 24);
    if (event == 5) monitor->registry().check({.excess_share = input.u8() / 255.0});
    if (event >= 20) testing::change_words(tensor, std::pow(input.u8() / 255.0, 2), random);
    if (event == 6 || !connection->transfer(tensor, input)) connection.reset();
  }
  return 0;
}
