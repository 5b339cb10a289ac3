// The interface through which TensorDecoder reads the coded chunks of any pipeline.
#pragma once

#include <functional>

#include "frame/tensor_body.h"
#include "lossless/chunk/scratch.h"

namespace gradwire::lossless {

/// Receives decoded elements in order. `values` is valid only during the call.
using ValueSink = std::function<void(std::uint64_t first_element, ByteSpan values)>;

/// A pipeline's constructor reads and validates its sections of the body, which is not trusted and
/// must outlive the decoder. Several threads may then decode chunks, each with its own scratch.
/// Stored chunks, constant chunks and checksums are left to the caller.
class ChunkDecoder {
 public:
  ChunkDecoder(const ChunkDecoder&) = delete;
  ChunkDecoder(ChunkDecoder&&) = delete;
  ChunkDecoder& operator=(const ChunkDecoder&) = delete;
  ChunkDecoder& operator=(ChunkDecoder&&) = delete;
  virtual ~ChunkDecoder() = default;

  /// Decodes chunk c into `out`, which has exactly its bytes. If the chunk's checksum also covers
  /// its first coded bytes, this sets `scratch.side_bytes` to their number.
  virtual void decode(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const = 0;

  /// Returns the most elements that decode_slices() hands over at once.
  virtual std::size_t slice_elements() const noexcept { return header().chunk_size(0); }
  /// Hands chunk c to `sink`, through a buffer with the bytes of one slice.
  virtual void decode_slices(std::uint64_t c, std::uint8_t* buffer, Scratch& scratch,
                             const ValueSink& sink) const {
    const std::span values(buffer, header().chunk_size(c) * header().element_bytes());
    decode(c, values, scratch);
    sink(c * header().chunk_elements, values);
  }

 protected:
  explicit ChunkDecoder(const frame::TensorBody& body) noexcept : body_(&body) {}

  const frame::TensorBody& body() const noexcept { return *body_; }
  const frame::TensorHeader& header() const noexcept { return body_->header; }

 private:
  const frame::TensorBody* body_;
};

}  // namespace gradwire::lossless
