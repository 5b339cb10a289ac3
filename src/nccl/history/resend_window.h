// The blocks that went as references or deltas, until the receiver has restored them.
//
// NCCL reuses its buffer as soon as a send is done, and waiting for the receiver would add a round
// trip to every collective. So the sender keeps a copy, as TCP does.
#pragma once

#include <deque>
#include <set>

#include "base/buffer.h"
#include "nccl/history/control_socket.h"

namespace gradwire::nccl::history {

inline constexpr std::size_t kMinWindowBytes = std::size_t{8} << 20U;
inline constexpr std::size_t kMaxWindowBytes = std::size_t{128} << 20U;

/// It starts at a cache line, because stores that straddle two lines slow a copy down.
class AlignedBytes {
 public:
  AlignedBytes() = default;
  explicit AlignedBytes(std::size_t capacity) : memory_(capacity + kLineBytes) {}

  /// The block has to fit.
  void append(ByteSpan block);
  void clear() noexcept { size_ = 0; }
  ByteSpan bytes() const { return ByteSpan(memory_).subspan(start(), size_); }
  std::size_t capacity() const noexcept {
    return memory_.empty() ? 0 : memory_.size() - kLineBytes;
  }

 private:
  static constexpr std::size_t kLineBytes = 64;

  std::size_t start() const {
    return -reinterpret_cast<std::uintptr_t>(memory_.data()) % kLineBytes;
  }

  Buffer memory_;
  std::size_t size_ = 0;
};

class ResendWindow {
 public:
  /// Returns an empty buffer with at least this capacity.
  AlignedBytes take_buffer(std::size_t bytes);
  void free_spare_buffers() { spare_.clear(); }

  /// Takes the blocks of one piece, and returns its ticket.
  std::uint64_t add(AlignedBytes blocks);
  /// Frees the pieces up to this ticket.
  void acknowledge(std::uint64_t ticket);
  /// Returns false if the window has no such piece.
  bool request(std::uint64_t ticket);
  void request_all();
  /// Writes requested pieces until the socket is full. Returns whether nothing is left to write.
  bool resend(ControlSocket& control);

  std::size_t bytes() const noexcept { return bytes_; }

 private:
  std::deque<AlignedBytes> pieces_;
  std::uint64_t first_ticket_ = 1;
  std::size_t bytes_ = 0;
  std::set<std::uint64_t> requested_;
  std::vector<AlignedBytes> spare_;
};

}  // namespace gradwire::nccl::history
