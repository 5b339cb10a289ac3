// Measures at a receiver how slowly the bytes of a piece arrive.
//
// A proxy on the sender's host acknowledges bytes at once, so TCP shows that sender no slow link.
// However, a sender writes each piece in one call. The time for which a piece is incomplete is
// therefore spent on the path, whenever either rank began its work.
#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdint>

namespace gradwire::transport {

class ArrivalMeter {
 public:
  /// A smaller payload may arrive in one packet.
  static constexpr std::size_t kMinBytes = 80'000;

  /// Takes a piece that was incomplete for `time`, while it shared the path with other sockets.
  /// Returns whether picoseconds_per_byte() has changed.
  bool record(std::chrono::nanoseconds time, std::size_t bytes, std::size_t sockets) {
    recent_.at(count_++ % recent_.size()) = 1000 * time.count() / (bytes * sockets);
    // The median ignores a sender that has lost its core in the middle of a piece.
    auto sorted = recent_;
    std::ranges::sort(sorted);
    std::uint64_t median = std::min<std::uint64_t>(sorted[sorted.size() / 2], UINT32_MAX);
    if (median < kMinPicosecondsPerByte) median = 0;
    if (median <= 2 * reported_ && reported_ <= 2 * median) return false;
    reported_ = median;
    return true;
  }

  /// Returns 0 for a fast path.
  std::uint32_t picoseconds_per_byte() const { return static_cast<std::uint32_t>(reported_); }

 private:
  /// This corresponds to 4 Gbit/s. The sender's own write can take that long.
  static constexpr std::uint64_t kMinPicosecondsPerByte = 2000;

  std::array<std::uint64_t, 9> recent_{};
  std::uint64_t count_ = 0, reported_ = 0;
};

}  // namespace gradwire::transport
