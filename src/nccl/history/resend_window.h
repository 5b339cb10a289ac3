// The blocks that went as references or deltas, until the receiver has restored them.
//
// NCCL reuses its buffer as soon as a send is done. Copying every block would take a third of the
// history's CPU time, so blocks stay in their message at first, whose send stays open meanwhile.
#pragma once

#include <deque>
#include <map>
#include <set>

#include "base/buffer.h"
#include "nccl/history/control_socket.h"

namespace gradwire::nccl::history {

inline constexpr std::size_t kMinWindowBytes = std::size_t{8} << 20U;
inline constexpr std::size_t kMaxWindowBytes = std::size_t{128} << 20U;

class ResendWindow {
 public:
  /// Takes the blocks of one piece, which stay in their message, and returns its ticket.
  std::uint64_t add(std::uint64_t message, std::vector<ByteSpan> blocks);
  bool refers_to(std::uint64_t message) const { return borrowed_.contains(message); }
  /// Copies the blocks of one message, or of all. No other function reads a message, because an
  /// aborted communicator frees the buffers of its open sends.
  void copy(std::uint64_t message);
  void copy_all();
  void free_spare_buffers() { spare_.clear(); }

  /// Frees the pieces up to this ticket.
  void acknowledge(std::uint64_t ticket);
  /// Returns false if the window has no such piece.
  bool request(std::uint64_t ticket);
  void request_all();
  /// Writes requested copies until the socket is full. Returns whether nothing is left to write.
  bool resend(ControlSocket& control);

  bool has_requests() const noexcept { return !requested_.empty(); }
  std::size_t bytes() const noexcept { return bytes_; }

 private:
  struct Piece {
    std::uint64_t message = 0;
    std::vector<ByteSpan> blocks;  ///< It is empty once they have been copied.
    std::size_t bytes = 0;
    Buffer copy;
  };

  std::deque<Piece> pieces_;
  /// These are the tickets that have not been copied, by message and in ascending order.
  std::multimap<std::uint64_t, std::uint64_t> borrowed_;
  std::uint64_t first_ticket_ = 1;
  std::size_t bytes_ = 0;
  std::set<std::uint64_t> requested_;
  std::vector<Buffer> spare_;
};

}  // namespace gradwire::nccl::history
