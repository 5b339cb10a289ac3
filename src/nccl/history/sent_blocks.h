// The sending end of a history, which carries out the planner's decisions on real bytes. It can
// outlive its connection, and serve a later one to the same process.
#pragma once

#include "nccl/history/control_socket.h"
#include "nccl/history/planner.h"
#include "nccl/history/pressure.h"
#include "nccl/history/segment_pool.h"
#include "transport/codec.h"

namespace gradwire::nccl::history {

struct Delta {
  ByteSpan body;  ///< It stays valid until this thread makes the next delta.
  bool is_strong = false;
};

struct Choice {
  enum class Form : std::uint8_t { whole, reference, delta } form = Form::whole;
  Reason reason = Reason::not_repeated;  ///< for a whole block
  Slot slot = {};    // NOLINT(*-redundant-member-init): for designated initializers
  Delta delta = {};  // NOLINT(*-redundant-member-init)
  std::uint64_t needed_messages = 0;  ///< that must be complete before the slot is used
};

/// Thread-safe, and blocks need not come in order. Bytes are only touched outside the lock.
class SentBlocks final : private Planner::Host {
 public:
  explicit SentBlocks(SegmentPool& pool);
  ~SentBlocks() override;
  SentBlocks(const SentBlocks&) = delete;
  SentBlocks& operator=(const SentBlocks&) = delete;
  SentBlocks(SentBlocks&&) = delete;
  SentBlocks& operator=(SentBlocks&&) = delete;

  std::uint64_t id() const noexcept { return id_; }
  /// Takes the number of a message on the current connection.
  PieceCursor begin_piece(std::uint64_t message) const { return {.message = base_ + message}; }
  /// The block must be sent as chosen. Unless `strong` is null, the strong delta is tried too,
  /// and measured there.
  Choice choose(ByteSpan block, std::uint64_t hash, PieceCursor& cursor,
                transport::CodingSample* strong);
  bool knows(const Fingerprint& print);
  /// Returns the memory outside the budget if no block is stored, and otherwise 0.
  std::size_t unused_bytes();

  void start_storing();
  /// Stops storing and returns true, unless a block has been stored already.
  bool stop_if_unused();
  /// Ends the current connection, and prepares for the next.
  void disconnect();

  void on_notice(const Notice& notice);
  /// Also tells the budget what the history needs.
  void send_notices(ControlSocket& control);
  /// Gives back memory. Returns whether the history is still worth keeping without a connection.
  bool check(const Pressure& pressure);

 private:
  using Lock = std::unique_lock<std::mutex>;

  bool reserve(std::int64_t bytes) override;
  bool allocate_copies(std::uint32_t segment) override;
  void free_copies(std::uint32_t segment) override { copies_.erase(segment); }
  void release(std::uint32_t segment, std::uint64_t messages) override;

  std::uint64_t on_connection(std::uint64_t messages) const {
    return std::max(messages, base_) - base_;
  }
  void give_back(std::uint32_t segment);

  SegmentPool* pool_;
  std::uint64_t id_, seed_;
  std::uint64_t base_ = 0;  ///< counts the messages of earlier connections
  std::mutex mutex_;
  Planner planner_{*this};
  IdlePolicy idle_;
  SegmentTable copies_;
  std::uint32_t search_position_ = 0;
  std::vector<Notice> outbox_;
  Notice forecast_;  ///< the last one that was sent
  std::int64_t demand_bytes_ = 0;
  bool is_connected_ = true, has_stored_ = false, was_refused_ = false;
};

}  // namespace gradwire::nccl::history
