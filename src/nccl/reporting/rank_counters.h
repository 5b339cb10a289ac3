// The memory through which a rank shows its counters to the other ranks of its node.
//
// It is a System V segment that is marked for removal at once. Linux still lets the others attach
// it, and frees it with the last of them, so nothing stays behind as a file in /dev/shm would.
// Unlike /proc/PID/fd, it is also visible from other user and PID namespaces, as of rootless
// containers.
#pragma once

#include <atomic>
#include <memory>
#include <vector>

#include "nccl/reporting/totals.h"

namespace gradwire::nccl {

/// Only its own rank writes to it. Times are nanoseconds of the steady clock.
struct RankCounters {
  using Counter = std::atomic<std::uint64_t>;

  /// Other ranks read this for every piece, so the fields in its cache line rarely change.
  std::atomic<int> waiting_receivers;
  std::atomic<int> process;
  std::atomic<unsigned> rank;  ///< 0 if the launcher has not named one
  std::atomic<bool> has_left;
  /// Another rank counts more processes, such as the one that this rank has replaced.
  std::atomic<bool> has_partial_totals;
  Counter job_key;
  Counter started_at;  ///< It is 0 until the fields that identify the rank are valid.
  Counter alive_at;
  Counter known_processes;
  Counter printed_bytes;  ///< It is one more than the traffic in the latest report, or 0.
  /// The second in which the job's oldest communicator was made, above 32 bits of its id.
  Counter oldest_communicator;
  /// The ids of the first and the latest communicators, or 0.
  std::array<Counter, 64> communicators;

  Counter received_bytes, received_wire_bytes;
  std::array<Counter, kCauseCount> wire_bytes_by_cause;
  std::array<Counter, kSavingCount> saved_bytes;
  std::atomic<std::int64_t> peak_history_bytes, suggested_history_bytes;
};

struct FoundRank {
  std::shared_ptr<const RankCounters> counters;
  int process = 0;  ///< This is its id in the caller's PID namespace, or 0 if it has none there.
};

/// Returns null after a failure.
std::shared_ptr<RankCounters> share_counters(std::uint64_t job_key);
/// Returns the ranks of this user and job, except those that are known to have ended.
std::vector<FoundRank> find_shared_counters(std::uint64_t job_key);
/// Takes FoundRank::process.
bool has_ended(int process);

}  // namespace gradwire::nccl
