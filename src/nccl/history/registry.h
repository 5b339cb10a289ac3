// Keeps histories between connections, for jobs that rebuild their communicators.
#pragma once

#include "nccl/history/sent_blocks.h"
#include "nccl/history/stored_blocks.h"

namespace gradwire::nccl::history {

/// Thread-safe.
class Registry {
 public:
  explicit Registry(SegmentPool& pool);

  /// Names this process to its senders.
  std::uint64_t id() const noexcept { return id_; }

  void park(std::uint64_t peer, std::shared_ptr<SentBlocks> blocks);
  /// Without a peer it asks about any.
  bool has_parked(std::optional<std::uint64_t> peer = std::nullopt);
  /// Takes the peer's history that knows this block, if `replaced` has stored nothing yet. NCCL
  /// does not say which channel a connection serves, so only the content can tell.
  std::shared_ptr<SentBlocks> adopt(std::uint64_t peer, const Fingerprint& print,
                                    SentBlocks& replaced);

  /// Returns the receiving end of a history, which may be new, and connects it to the socket.
  std::shared_ptr<StoredBlocks> connect(std::uint64_t history, const ControlSocket& control);

  /// Checks the parked sending ends and all receiving ends.
  void check(const Pressure& pressure);

 private:
  struct Parked {
    std::uint64_t peer = 0;
    std::shared_ptr<SentBlocks> blocks;
  };

  SegmentPool* pool_;
  std::uint64_t id_;
  std::mutex mutex_;
  std::deque<Parked> parked_;  ///< the latest first
  std::map<std::uint64_t, std::shared_ptr<StoredBlocks>> stored_;
};

}  // namespace gradwire::nccl::history
