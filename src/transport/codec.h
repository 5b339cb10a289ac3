// What turns pieces into payloads and back. The transport itself only moves bytes.
#pragma once

#include <functional>
#include <memory>

#include "base/bytes.h"

namespace gradwire::transport {

struct EncodedPiece {
  std::size_t payload_bytes = 0;  ///< 0 if the piece is sent as it is
  std::uint64_t checksum = 0;
};

/// Each sender has its own. Several threads use it at once.
class Encoder {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
 public:
  virtual ~Encoder() = default;
  /// `out` is kCodecSlackBytes larger than the piece.
  virtual EncodedPiece encode(ByteSpan piece, bool codes, std::span<std::uint8_t> out) = 0;
};

/// Each receiver has its own. Several threads use it at once.
class Decoder {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
 public:
  virtual ~Decoder() = default;
  virtual std::uint64_t checksum(ByteSpan payload) const = 0;
  /// Fills all of `piece`, or throws Error.
  virtual void decode(ByteSpan payload, std::span<std::uint8_t> piece) = 0;
};

struct Codec {
  std::function<std::unique_ptr<Encoder>()> make_encoder = [] { return nullptr; };
  std::function<std::unique_ptr<Decoder>()> make_decoder = [] { return nullptr; };
};

}  // namespace gradwire::transport
