// Decides what the receiver keeps, and replaces blocks by references and deltas to it. The rules
// are in docs/spec/history.md, section 4.
#pragma once

#include "nccl/history/block_index.h"
#include "nccl/history/control_socket.h"
#include "nccl/history/monitor.h"

namespace gradwire::nccl::history {

/// Thread-safe, and blocks need not come in order. Bytes are only touched outside the lock.
class SenderHistory {
 public:
  struct Choice {
    enum class Form : std::uint8_t { whole, reference, delta } form = Form::whole;
    Slot slot;  ///< of a whole block, where to store it, if anywhere
    std::size_t delta_bytes = 0;
    std::uint64_t needed_messages = 0;  ///< that must be complete before the slot is used
  };

  explicit SenderHistory(std::shared_ptr<Monitor> monitor);
  ~SenderHistory();
  SenderHistory(const SenderHistory&) = delete;
  SenderHistory& operator=(const SenderHistory&) = delete;
  SenderHistory(SenderHistory&&) = delete;
  SenderHistory& operator=(SenderHistory&&) = delete;

  /// Nothing is stored before this call.
  void attach(transport::Socket control);

  /// The block must be sent as chosen. A delta is written to `out`, as by delta::encode_block().
  Choice choose(ByteSpan block, std::uint64_t hash, const Moment& now, std::uint8_t* out);

 private:
  using Lock = std::unique_lock<std::mutex>;

  struct Segment {
    std::vector<Block*> blocks;
    std::size_t pages = 0;
    bool is_kept = false;  ///< the receiver has confirmed that
    std::chrono::steady_clock::time_point last_used;
  };
  using Segments = std::map<std::uint32_t, Segment>;

  Choice refer(Block& entry, ByteSpan block, const Moment& now, Lock& lock);
  Choice write(Block& entry, ByteSpan block, const Moment& now, std::uint8_t* out, Lock& lock);
  bool is_usable(const Block& entry);
  bool assign_slot(Block& entry);
  Memory allocate_copy(std::size_t bytes);
  void record_gain(StoredBlock& stored);
  void record_shortage(std::uint64_t& retry_tick);

  void read_notices();
  Segments::iterator release(Segments::iterator segment);
  void release_stale_segments();
  void report_demand();
  void check(double excess_share);

  std::shared_ptr<Monitor> monitor_;
  std::uint64_t seed_;
  std::mutex mutex_;
  ControlSocket control_;
  BlockIndex index_;
  Segments segments_;
  std::uint32_t last_segment_ = 0;
  std::weak_ptr<std::uint8_t> copies_;  ///< the memory that the next copy goes to
  std::size_t copied_pages_ = 0;        ///< that are taken there

  // These are ticks of the index.
  std::uint64_t next_segment_tick_ = 0, next_copy_tick_ = 0;  ///< after memory was refused
  std::uint64_t short_until_tick_ = 0;
  std::uint64_t next_sweep_tick_ = 0;

  /// The stored blocks that have gained, and those that went stale without any gain.
  std::uint64_t useful_blocks_ = 0, wasted_blocks_ = 0;
  std::int64_t demand_bytes_ = 0;
};

}  // namespace gradwire::nccl::history
