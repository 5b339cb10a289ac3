// Serialization in pieces, so that large arrays are copied only to where they end up.
#pragma once

#include <functional>

#include "base/bytes.h"

namespace gradwire {

/// Receives consecutive pieces, each valid during the call.
using ByteSink = std::function<void(ByteSpan)>;
/// Passes the same pieces to a sink every time.
using ByteSource = std::function<void(const ByteSink&)>;

inline std::size_t source_size(const ByteSource& source) {
  std::size_t size = 0;
  source([&size](ByteSpan piece) { size += piece.size(); });
  return size;
}

inline Bytes source_bytes(const ByteSource& source) {
  Bytes bytes;
  bytes.reserve(source_size(source));
  source([&bytes](ByteSpan piece) { bytes.insert(bytes.end(), piece.begin(), piece.end()); });
  return bytes;
}

inline void sink_varint(std::uint64_t value, const ByteSink& sink) {
  Bytes bytes;
  ByteWriter(bytes).varint(value);
  sink(bytes);
}

/// The size as a varint, then the pieces.
inline void sink_sized(const ByteSource& source, const ByteSink& sink) {
  sink_varint(source_size(source), sink);
  source(sink);
}

inline void sink_sized(ByteSpan bytes, const ByteSink& sink) {
  sink_varint(bytes.size(), sink);
  sink(bytes);
}

}  // namespace gradwire
