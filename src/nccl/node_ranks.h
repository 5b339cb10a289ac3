// The ranks that one job has on this node, the sum of their traffic, and their open receives.
//
// NCCL's ring enters a node through one rank and leaves it through another, so no rank alone knows
// what the node gains, or whether it waits. Each keeps its counters in an anonymous memory file
// that is named after the job. The others find it in /proc and map it, which keeps it readable
// after its rank has ended. Nothing stays behind, and no process waits for another.
#pragma once

#include <map>
#include <memory>
#include <string>

#include "nccl/totals.h"
#include "transport/connection/connection.h"
#include "transport/sockets/descriptor_allowance.h"

namespace gradwire::nccl {

struct NodeRecord {
  std::string job;  ///< the same for all ranks that are added up
  int ranks = 1;
  Totals total, recent;
  std::int64_t peak_history_bytes = 0;
  std::int64_t suggested_history_bytes = 0;  ///< 0 unless the budget has been too small
};

struct RankCounters;
class NodeReceivers;

/// One thread may add traffic while another one calls the other functions.
class NodeRanks {
 public:
  /// Where the file cannot be made, this rank reports alone.
  explicit NodeRanks(std::optional<unsigned> rank);

  void add_send(const transport::Completion& send) noexcept;
  void add_receive(const transport::Completion& receive) noexcept;
  /// Counts the waiting receivers of all ranks that search() has found.
  std::shared_ptr<transport::WaitingReceivers> waiting_receivers() const;

  /// Looks for further ranks, which takes a system call for each descriptor that the user has open.
  void search();
  std::size_t size() const noexcept { return ranks_.size(); }
  /// Also shows the other ranks that this one is alive.
  NodeRecord record(std::int64_t peak_history_bytes, std::int64_t suggested_history_bytes);
  /// Returns true if this is the first live rank, and no rank has printed these totals yet.
  bool claim_report(const Totals& total) noexcept;
  /// The next rank takes over the reports.
  void leave() noexcept;

 private:
  void map_counters_of(const std::string& process);

  std::string job_;
  transport::DescriptorAllowance descriptor_;  ///< so that the file is not at the job's expense
  std::shared_ptr<RankCounters> own_;
  std::map<std::uint64_t, std::shared_ptr<const RankCounters>> ranks_;  ///< by their file's inode
  std::shared_ptr<NodeReceivers> receivers_;
  RecentTraffic recent_;
};

}  // namespace gradwire::nccl
