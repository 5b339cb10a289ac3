// What the connections of a process share: options, codec, threads and buffers.
#pragma once

#include <memory>

#include "transport/options.h"
#include "transport/piece_buffers.h"
#include "transport/worker_pool.h"

namespace gradwire::transport {

/// Lossless compression of one piece. Both functions must be thread-safe.
struct Codec {
  /// Returns the size of the payload in `out`, or 0 to have the piece sent as it is. `out` is
  /// kCodecSlackBytes larger than the piece.
  std::size_t (*encode)(ByteSpan piece, std::span<std::uint8_t> out) = nullptr;
  /// Fills all of `piece`, or throws Error.
  void (*decode)(ByteSpan payload, std::span<std::uint8_t> piece) = nullptr;
};

class Context {
 public:
  /// Without a codec, pieces are sent as they are and coded pieces are refused.
  explicit Context(Options options, Codec codec = {})
      : options_(std::move(options)), codec_(codec), workers_(options_.threads - 1) {}

  const Options& options() const noexcept { return options_; }
  const Codec& codec() const noexcept { return codec_; }
  PieceBuffers& buffers() noexcept { return buffers_; }
  WorkerPool& workers() noexcept { return workers_; }

 private:
  Options options_;
  Codec codec_;
  PieceBuffers buffers_;
  WorkerPool workers_;
};

}  // namespace gradwire::transport
