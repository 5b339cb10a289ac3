// zstd is too slow to be tried on a whole chunk, and a small sample hides the copies that lie far
// apart. So long copies are counted here, and the sample is drawn from the rest.
#pragma once

#include <optional>

#include "lossless/repeats/probe.h"
#include "lossless/repeats/sampling.h"

namespace gradwire::lossless {

class ChunkSample {
 public:
  /// The hint is the probe's, and is not `none`.
  ChunkSample(ByteSpan chunk, DType dtype, RepeatHint hint);

  /// Returns a low estimate of the share of the nonzero data that repeats earlier data.
  double copied_share() const noexcept { return copied_share_; }
  /// Returns about this many bytes, in runs of whole elements, or less if there are no more.
  Bytes draw(std::size_t bytes, std::size_t runs) const;
  /// Returns how many of the chunk's bytes the result of draw() stands for.
  double represented_bytes() const noexcept { return represented_bytes_; }

 private:
  static constexpr std::size_t kBlockBytes = 128;
  enum class Block : std::uint8_t { zeros, copy, other };

  Block classify(std::size_t block) const;
  bool is_drawn(Block kind) const noexcept {
    return kind == Block::other || (kind == Block::zeros && draws_zeros_);
  }

  ByteSpan chunk_;
  std::size_t width_;
  /// Runs of zeros cost floats next to nothing, but pipeline `planes` codes every one.
  bool draws_zeros_;
  std::optional<OffsetTable> table_;
  double copied_share_ = 0, represented_bytes_ = 0;
};

}  // namespace gradwire::lossless
