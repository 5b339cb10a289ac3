// The bytes that the transport puts on a socket: docs/spec/transport-protocol.md.
#pragma once

#include <algorithm>
#include <array>
#include <optional>
#include <string>

#include "base/bytes.h"

namespace gradwire::transport {

using Secret = std::array<std::uint8_t, 16>;

/// What each side writes first on a socket. Its layout is the same in every version.
struct Greeting {
  static constexpr std::size_t kBytes = 112;
  Secret secret{};
  bool is_reply = false;
  unsigned max_sockets = 1;     ///< that the sender may open for this connection
  std::uint32_t sender_id = 0;  ///< In a reply it is Decoder::history_owner().
  std::string version;
  std::string host;
};

/// These values of `sender_id` apply where a receiver has a listener of its own.
inline constexpr std::uint32_t kAnnouncesControlSocket = 1, kIsControlSocket = 2;

using GreetingBytes = std::array<std::uint8_t, Greeting::kBytes>;

GreetingBytes write_greeting(const Greeting& greeting);
/// Returns nothing unless the bytes are a greeting with this secret and in this direction.
std::optional<Greeting> read_greeting(const GreetingBytes& bytes, const Secret& secret,
                                      bool is_reply);

inline constexpr std::size_t kMaxMessageBytes = (std::size_t{1} << 31U) - 1;
inline constexpr unsigned kMinPieceShift = 12;
inline constexpr unsigned kMaxPieceShift = 18;
inline constexpr std::size_t kMaxPieceBytes = std::size_t{1} << kMaxPieceShift;
/// A coded payload may be this much larger than its piece.
inline constexpr std::size_t kMaxPayloadOverhead = 112;

/// An empty message has one piece.
constexpr std::size_t piece_count(std::size_t message_bytes, unsigned piece_shift) {
  return message_bytes == 0 ? 1 : ((message_bytes - 1) >> piece_shift) + 1;
}

/// A message is cut into pieces of 2^piece_shift bytes. Each travels behind such a header.
struct TransportHeader {
  static constexpr std::size_t kBytes = 32;
  std::uint32_t message = 0;  ///< counts the connection's messages, modulo 2^32
  std::uint32_t message_bytes = 0;
  std::uint32_t index = 0;
  std::uint32_t payload_bytes = 0;
  std::uint8_t piece_shift = 0;
  bool is_coded = false;
  bool is_polled = false;
  bool is_dependent = false;  ///< It needs the receiver's history, so the sender awaits a reply.
  bool is_repeat = false;     ///< It replaces a dependent piece, in case that was lost.
  /// Unless this is 0, the messages that lie at least so far back must be complete first.
  std::uint16_t distance = 0;
  std::uint64_t checksum = 0;
};

using HeaderBytes = std::array<std::uint8_t, TransportHeader::kBytes>;

constexpr std::size_t piece_offset(const TransportHeader& header) {
  return std::size_t{header.index} << header.piece_shift;
}

/// The bytes of the message that a piece covers. Only the last piece can be short.
constexpr std::size_t piece_bytes(const TransportHeader& header) {
  return std::min(std::size_t{1} << header.piece_shift,
                  header.message_bytes - piece_offset(header));
}

HeaderBytes write_header(const TransportHeader& header, const Secret& secret);
/// Throws Error(corrupt) if the checksum is wrong or the fields contradict each other.
TransportHeader read_header(const HeaderBytes& bytes, const Secret& secret);

}  // namespace gradwire::transport
