// Buffers for pieces, shared by all connections so that an idle connection holds none.
#pragma once

#include <memory>
#include <vector>

#include "base/buffer.h"
#include "base/threads/mutex.h"
#include "transport/wire.h"

namespace gradwire::transport {

/// A codec may write this far past a piece's size, and read this far past a payload.
inline constexpr std::size_t kCodecSlackBytes = std::size_t{24} << 10U;

class PieceBuffers {
 public:
  /// Returns a buffer of kMaxPieceBytes + kCodecSlackBytes with unspecified content.
  Buffer take() {
    const Lock lock(mutex_);
    if (spare_.empty()) return Buffer(kMaxPieceBytes + kCodecSlackBytes);
    // The buffer that was returned last is the most likely to be in the cache.
    Buffer buffer = std::move(spare_.back());
    spare_.pop_back();
    return buffer;
  }

  /// Keeps a buffer for reuse, or frees it. It may have any size.
  void give_back(Buffer buffer) {
    if (buffer.size() != kMaxPieceBytes + kCodecSlackBytes) return;
    const Lock lock(mutex_);
    if (spare_.size() < kMaxSpare) spare_.push_back(std::move(buffer));
  }

 private:
  static constexpr std::size_t kMaxSpare = 48;
  Mutex mutex_;
  std::vector<Buffer> spare_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::transport
