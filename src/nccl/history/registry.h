// All histories of a process. It keeps them between connections, for jobs that rebuild their
// communicators.
#pragma once

#include "nccl/history/sent_blocks.h"
#include "nccl/history/stored_blocks.h"

namespace gradwire::nccl::history {

/// Thread-safe.
class Registry {
 public:
  explicit Registry(SegmentPool& pool);

  /// Names this process to its senders. It is never 0.
  std::uint32_t id() const noexcept { return id_; }

  /// Returns a new sending end.
  std::shared_ptr<SentBlocks> create();
  void park(std::uint32_t peer, std::shared_ptr<SentBlocks> blocks);
  bool has_parked(std::uint32_t peer);
  /// Takes the peer's history that knows this block, if `replaced` has stored nothing yet. NCCL
  /// does not say which channel a connection serves, so only the content can tell.
  std::shared_ptr<SentBlocks> adopt(std::uint32_t peer, const Fingerprint& print,
                                    const std::shared_ptr<SentBlocks>& replaced);

  /// Returns the receiving end of a history, which may be new. The caller must disconnect it.
  std::shared_ptr<StoredBlocks> connect(std::uint64_t history);

  /// Lets every history give back memory.
  void check(const Pressure& pressure);

 private:
  struct Parked {
    std::uint32_t peer = 0;
    std::shared_ptr<SentBlocks> blocks;
  };

  SegmentPool* pool_;
  std::uint32_t id_;
  Mutex mutex_;
  std::vector<std::shared_ptr<SentBlocks>> connected_ GRADWIRE_GUARDED_BY(mutex_);
  std::deque<Parked> parked_ GRADWIRE_GUARDED_BY(mutex_);  ///< the latest first
  std::map<std::uint64_t, std::shared_ptr<StoredBlocks>> stored_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::nccl::history
