// In: messages, edits to their pieces before the headers' checksums are computed (a faulty peer),
// and edits to the stream after that (a faulty network). Out: a receiver that reads the stream from
// a socket ends every receive with a result or an Error, and no network fault changes a result.

#include <cerrno>

#include "fuzz_input.h"
#include "nccl/coding/piece_codec.h"
#include "transport/connection/listening_receiver.h"

namespace {

using namespace gradwire;
using fuzz::expect;

struct Script {
  std::vector<Bytes> messages;
  Bytes stream;
  bool is_peer_faulty = false;
};

void edit_header(fuzz::FuzzInput& input, transport::TransportHeader& header) {
  const auto value = static_cast<std::uint32_t>(input.between(0, UINT32_MAX));
  const std::array fields{
      &header.message,
      &header.message_bytes,
      &header.index,
      &header.payload_bytes,
  };
  const std::size_t field = input.between(0, fields.size() + 4);
  if (field < fields.size()) *fields.at(field) = value;
  if (field == fields.size()) header.piece_shift = static_cast<std::uint8_t>(value);
  if (field == fields.size() + 2) header.distance = static_cast<std::uint16_t>(value);
  if (field == fields.size() + 1) header.is_coded = !header.is_coded;
  if (field == fields.size() + 3) header.is_dependent = true;
  if (field == fields.size() + 4) header.is_repeat = true;
}

void append_piece(fuzz::FuzzInput& input, transport::TransportHeader header,
                  const transport::Secret& secret, Script& script) {
  const ByteSpan piece =
      ByteSpan(script.messages.back()).subspan(piece_offset(header), piece_bytes(header));
  Bytes payload(piece.size() + transport::kCodecSlackBytes);
  const auto effort = input.flag() ? transport::Effort::full : transport::Effort::none;
  const transport::EncodedPiece encoded =
      nccl::piece_codec(nullptr).make_encoder()->encode({.data = piece, .effort = effort}, payload);
  payload.resize(encoded.payload_bytes);
  header.checksum = encoded.checksum;
  header.is_coded = !payload.empty();
  if (!header.is_coded) payload.assign(piece.begin(), piece.end());
  header.is_polled = input.flag();
  header.payload_bytes = static_cast<std::uint32_t>(payload.size());
  for (std::uint8_t edit = input.u8(); edit >= 192; edit = input.u8()) {
    script.is_peer_faulty = true;
    if (edit % 2 == 0 || payload.empty()) {
      edit_header(input, header);
    } else {
      payload[input.between(0, payload.size() - 1)] = input.u8();
    }
  }
  ByteWriter out(script.stream);
  out.bytes(write_header(header, secret));
  out.bytes(payload);
  if (input.u8() < 224) return;
  header.is_repeat = true;
  out.bytes(write_header(header, secret));
  out.bytes(payload);
}

Script draw_script(fuzz::FuzzInput& input, const transport::Secret& secret) {
  Script script;
  for (std::uint64_t count = input.between(1, 3); script.messages.size() < count;) {
    transport::TransportHeader header{
        .message = static_cast<std::uint32_t>(script.messages.size()),
        .message_bytes = static_cast<std::uint32_t>(input.between(0, 10000)),
        .piece_shift = transport::kMinPieceShift,
    };
    const Bytes pattern = input.bytes(input.u8());
    Bytes& message = script.messages.emplace_back(header.message_bytes);
    for (std::size_t i = 0; i < message.size() && !pattern.empty(); ++i)
      message[i] = pattern[i % pattern.size()];
    for (; header.index < transport::piece_count(message.size(), header.piece_shift);
         ++header.index)
      append_piece(input, header, secret, script);
  }
  for (std::uint64_t edits = input.between(0, 2); edits > 0; --edits)
    script.stream[input.between(0, script.stream.size() - 1)] ^= input.u8();
  if (input.flag()) script.stream.resize(input.between(0, script.stream.size()));
  return script;
}

/// Closed connections occupy their ports for a minute, so each run takes another loopback address.
transport::Address next_loopback_address() {
  static std::uint16_t runs = 0;
  transport::Address address{.bytes = {127, 1}};
  store(&address.bytes[2], ++runs);
  return address;
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  static const auto context =
      std::make_shared<transport::Context>(transport::Options(), nccl::piece_codec(nullptr));
  transport::ListeningReceiver receiver(context, next_loopback_address());
  const transport::Endpoint endpoint = receiver.endpoint();
  fuzz::FuzzInput input(data, size);
  const Script script = draw_script(input, endpoint.secret);

  transport::GreetingBytes greeting{};
  std::ranges::copy(input.bytes(greeting.size()), greeting.begin());
  const auto parsed = transport::read_greeting(greeting, transport::Secret{}, false);
  expect(!parsed || parsed->host.size() <= 64, "a host name stays within its field");

  transport::Dialer dialer(endpoint, context->options());
  std::optional<transport::GreetedSocket> peer;
  while (!(peer = dialer.poll())) receiver.accept();
  ByteSpan unsent = script.stream;
  try {
    for (const Bytes& message : script.messages) {
      Bytes buffer(message.size());
      const auto receive = receiver.receive(buffer);
      while (!receiver.progress(*receive)) {
        unsent = unsent.subspan(peer->socket.write(unsent).bytes);
        if (unsent.empty()) peer->socket.shut_down();
      }
      expect(script.is_peer_faulty || buffer == message, "no wrong byte is delivered");
    }
  } catch (const Error& error) {
    expect(std::string_view(error.what()).starts_with("peer "), "an error names the peer");
  }
  return 0;
}
