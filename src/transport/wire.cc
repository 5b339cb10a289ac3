#include "transport/wire.h"

#include <string_view>

#include "base/fail.h"
#include "base/hash.h"

namespace gradwire::transport {
namespace {

constexpr std::string_view kGreetingMagic = "gradwire";
constexpr std::size_t kSecretAt = 8, kVersionAt = 24, kHostAt = 40, kRoleAt = 104, kSocketsAt = 105;
constexpr std::size_t kSenderAt = 108;
constexpr std::size_t kCheckedHeaderBytes = 28;
constexpr unsigned kCodedFlag = 1, kPolledFlag = 2, kDependentFlag = 4, kRepeatFlag = 8;

void write_text(std::string_view text, std::span<std::uint8_t> field) {
  std::copy_n(text.begin(), std::min(text.size(), field.size()), field.begin());
}

/// The text ends up in error messages, so anything but printable ASCII is replaced.
std::string read_text(ByteSpan field) {
  std::string text;
  for (const std::uint8_t byte : field) {
    if (byte == 0) break;
    text += byte >= ' ' && byte <= '~' ? static_cast<char>(byte) : '?';
  }
  return text;
}

std::uint32_t header_checksum(const HeaderBytes& bytes, const Secret& secret) {
  return static_cast<std::uint32_t>(
      hash64(ByteSpan(bytes).first(kCheckedHeaderBytes), load<std::uint64_t>(secret.data())));
}

}  // namespace

GreetingBytes write_greeting(const Greeting& greeting) {
  GreetingBytes bytes{};
  const std::span all(bytes);
  write_text(kGreetingMagic, all);
  std::ranges::copy(greeting.secret, &bytes[kSecretAt]);
  write_text(greeting.version, all.subspan(kVersionAt, kHostAt - kVersionAt));
  write_text(greeting.host, all.subspan(kHostAt, kRoleAt - kHostAt));
  bytes[kRoleAt] = greeting.is_reply ? 1 : 0;
  bytes[kSocketsAt] = static_cast<std::uint8_t>(greeting.max_sockets);
  store(&bytes[kSenderAt], greeting.sender_id);
  return bytes;
}

std::optional<Greeting> read_greeting(const GreetingBytes& bytes, const Secret& secret,
                                      bool is_reply) {
  const ByteSpan all(bytes);
  // The comparison takes the same time wherever the secrets differ.
  unsigned difference = 0;
  for (std::size_t i = 0; i < secret.size(); ++i)
    difference |= unsigned{secret[i]} ^ bytes[kSecretAt + i];
  if (difference != 0 || read_text(all.first(kSecretAt)) != kGreetingMagic) return std::nullopt;
  if (bytes[kRoleAt] != (is_reply ? 1 : 0)) return std::nullopt;
  return Greeting{
      .secret = secret,
      .is_reply = is_reply,
      .max_sockets = bytes[kSocketsAt],
      .sender_id = load<std::uint32_t>(&bytes[kSenderAt]),
      .version = read_text(all.subspan(kVersionAt, kHostAt - kVersionAt)),
      .host = read_text(all.subspan(kHostAt, kRoleAt - kHostAt)),
  };
}

HeaderBytes write_header(const TransportHeader& header, const Secret& secret) {
  HeaderBytes bytes{};
  store(bytes.data(), header.message);
  store(&bytes[4], header.message_bytes);
  store(&bytes[8], header.index);
  store(&bytes[12], header.payload_bytes);
  store(&bytes[16], header.checksum);
  bytes[24] = header.piece_shift;
  bytes[25] = static_cast<std::uint8_t>(
      (header.is_coded ? kCodedFlag : 0U) | (header.is_polled ? kPolledFlag : 0U) |
      (header.is_dependent ? kDependentFlag : 0U) | (header.is_repeat ? kRepeatFlag : 0U));
  store(&bytes[26], header.distance);
  store(&bytes[kCheckedHeaderBytes], header_checksum(bytes, secret));
  return bytes;
}

TransportHeader read_header(const HeaderBytes& bytes, const Secret& secret) {
  if (load<std::uint32_t>(&bytes[kCheckedHeaderBytes]) != header_checksum(bytes, secret))
    fail(ErrorKind::corrupt, "a piece's header does not match its checksum");
  const unsigned flags = bytes[25];
  const TransportHeader header{
      .message = load<std::uint32_t>(bytes.data()),
      .message_bytes = load<std::uint32_t>(&bytes[4]),
      .index = load<std::uint32_t>(&bytes[8]),
      .payload_bytes = load<std::uint32_t>(&bytes[12]),
      .piece_shift = bytes[24],
      .is_coded = (flags & kCodedFlag) != 0,
      .is_polled = (flags & kPolledFlag) != 0,
      .is_dependent = (flags & kDependentFlag) != 0,
      .is_repeat = (flags & kRepeatFlag) != 0,
      .distance = load<std::uint16_t>(&bytes[26]),
      .checksum = load<std::uint64_t>(&bytes[16]),
  };
  if (flags > (kCodedFlag | kPolledFlag | kRepeatFlag))
    fail(ErrorKind::corrupt, "a piece's header has unknown flags");
  if (header.piece_shift < kMinPieceShift || header.piece_shift > kMaxPieceShift ||
      header.message_bytes > kMaxMessageBytes ||
      header.index >= piece_count(header.message_bytes, header.piece_shift)) {
    fail(ErrorKind::corrupt, "a message of {} bytes has no piece {} of 2^{} bytes",
         header.message_bytes, header.index, header.piece_shift);
  }
  const std::size_t bytes_in_piece = piece_bytes(header);
  if (header.is_coded ? header.payload_bytes > bytes_in_piece + kMaxPayloadOverhead
                      : header.payload_bytes != bytes_in_piece) {
    fail(ErrorKind::corrupt, "a piece of {} bytes cannot have a payload of {} bytes",
         bytes_in_piece, header.payload_bytes);
  }
  return header;
}

}  // namespace gradwire::transport
