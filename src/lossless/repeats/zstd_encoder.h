#pragma once

#include <memory>

#include "base/buffer.h"
#include "base/bytes.h"
#include "base/zstd/library.h"

namespace gradwire::lossless {

/// Writes zstd frames with the settings that suit tensors. It serves one thread at a time.
class ZstdEncoder {
 public:
  /// `level` is the codec's, 2 or 3.
  ZstdEncoder(const zstd::Library& library, int level);

  /// Replaces the content of `frame`.
  /// Returns how many bytes the pass for short matches has saved.
  std::size_t encode(ByteSpan data, Bytes& frame);

 private:
  /// The result is valid until the next call.
  ByteSpan compress(ByteSpan data, int level, int min_match);

  const zstd::Library* library_;
  std::unique_ptr<void, std::size_t (*)(void*)> context_;
  int thorough_level_;
  Buffer buffer_;
};

}  // namespace gradwire::lossless
