// What goes between two ranks: envelopes and headers of messages
// (docs/spec/exchange-protocol.md 5). In: fields of a header. Out: its bytes, and back with
// every field checked. Assumes: nothing of the bytes.
#pragma once

#include "base/bytes.h"

namespace gradwire::exchange {

inline constexpr std::size_t kEnvelope = 16;
inline constexpr std::size_t kPieceHeader = 32;
inline constexpr std::uint32_t kEveryRank = 0xffffffff;  ///< Place::to of a broadcast

/// What the receiver does with a message.
enum class Hop : std::uint8_t {
  direct = 0,     ///< takes it
  to_node = 1,    ///< takes it and, if it comes from another node, forwards it to all of its own
  to_rank = 2,    ///< forwards it to Envelope::rank
  forwarded = 3,  ///< takes it as a message of Envelope::rank
};

/// The framing of a message on a connection.
struct Envelope {
  std::uint32_t ticket = 0;  ///< the exchange that it belongs to
  std::uint32_t length = 0;  ///< of header and payload
  bool more = false;         ///< another envelope follows in this segment
  Hop hop = Hop::direct;
  std::uint16_t rank = 0;
};

void write_envelope(const Envelope& envelope, unsigned from, std::uint8_t* dst);
/// Throws `corrupt` unless `bytes` begins with an intact envelope of that rank.
Envelope read_envelope(ByteSpan bytes, unsigned from);

/// Which message of which exchange this is.
struct Place {
  std::uint32_t bucket = 0;
  std::uint32_t step = 0;
  std::uint8_t phase = 0;
  std::uint32_t message = 0;
  /// Known to both sides and not sent; a part of the header's check.
  std::uint32_t from = 0, to = 0;
  std::uint64_t agreement = 0;  ///< hash of the settings and shapes that all ranks share
};

struct PieceHeader {
  Place place;
  std::uint8_t status = 0;     ///< 0, or the ErrorKind that the sender has failed with
  std::uint16_t epoch = 0;     ///< of the version that the sender keeps of the bucket; 0: none
  std::uint32_t length = 0;    ///< bytes behind this header
  std::uint64_t checksum = 0;  ///< XXH3-64 of what stands behind the header
};

void write_header(const PieceHeader& header, std::uint8_t* dst);
/// The phase field of a header that has not been checked yet, or 0 if it is too short.
std::uint8_t claimed_phase(ByteSpan bytes) noexcept;
/// Throws `corrupt` when the bytes are no sound header between these ranks, `transport` when they
/// are one of another place.
PieceHeader read_header(ByteSpan bytes, const Place& expected);

}  // namespace gradwire::exchange
