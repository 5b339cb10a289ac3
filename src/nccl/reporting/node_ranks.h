// The ranks that one job has on this node, the sum of their traffic, and their open receives.
//
// NCCL's ring enters a node through one rank and leaves it through another, so no rank alone knows
// what the node gains, or whether it waits. They therefore read each other's RankCounters.
#pragma once

#include <map>
#include <memory>
#include <string>

#include "nccl/reporting/job_identity.h"
#include "nccl/reporting/rank_counters.h"
#include "transport/connection/connection.h"

namespace gradwire::nccl {

struct NodeRecord {
  std::string job;  ///< the same for all ranks that are added up
  std::string launcher;
  std::vector<std::string> members;  ///< an id for each live process among them
  int ranks = 0;                     ///< A rank that was restarted counts once.
  Totals total, recent;
  std::int64_t peak_history_bytes = 0;
  std::int64_t suggested_history_bytes = 0;  ///< 0 unless the budget has been too small
};

class NodeReceivers;

/// One thread may add traffic while another one calls the other functions.
class NodeRanks {
 public:
  /// Takes the ids of the communicators so far, if NCCL tells them. A rank that cannot share its
  /// counters is missing from the totals of the others.
  NodeRanks(std::optional<unsigned> rank, std::span<const std::uint64_t> communicators);

  void add_send(const transport::Completion& send) noexcept;
  void add_receive(const transport::Completion& receive) noexcept;
  /// Counts the waiting receivers of all live ranks that have been found.
  std::shared_ptr<transport::WaitingReceivers> waiting_receivers() const;

  void add_communicator(std::uint64_t id) noexcept;
  /// Adds the ranks of this job that have started since the last call.
  void find_ranks();
  std::size_t live_ranks() const;
  /// Also shows the other ranks that this one is alive.
  NodeRecord record(std::int64_t peak_history_bytes, std::int64_t suggested_history_bytes);
  /// Returns true if this is the first live rank, and no rank has printed these totals yet.
  /// A restarted rank comes last, because it does not count the one it has replaced.
  bool claim_report(const Totals& total) noexcept;
  /// The next rank takes over the reports.
  void leave() noexcept;

 private:
  /// Updates what depends on the other ranks: the job's id, who reports, and whose receives count.
  void compare_with_others();
  bool has_successor(const RankCounters& ended) const;
  Totals add_up() const;

  JobIdentity job_;
  std::size_t communicators_ = 0;
  std::shared_ptr<RankCounters> own_;
  std::map<std::string, FoundRank> ranks_;  ///< by their ids, including those that have ended
  std::shared_ptr<NodeReceivers> receivers_;
  RecentTraffic recent_;
};

}  // namespace gradwire::nccl
