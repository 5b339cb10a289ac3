// What the plugin tells the user. It writes to stderr itself, because NCCL's logger is silent
// unless NCCL_DEBUG is set.
#pragma once

#include <string>

#include "base/threads/mutex.h"
#include "nccl/history/monitor.h"
#include "nccl/reporting/record.h"
#include "nccl/reporting/rehearsal_log.h"
#include "nccl/reporting/status_file.h"
#include "nccl/selection/settings.h"

namespace gradwire::nccl {

/// Prints one line that names the host and the process.
void print_line(const std::string& text);

/// Keeps this process's record. It is published every second and printed at intervals that double,
/// so a job that is killed has reported too. As text, a node's first rank reports for all of them.
/// Thread-safe.
class Report {
 public:
  /// Takes the id that all ranks of a new communicator share, where NCCL tells it.
  void add_communicator(std::uint64_t id);
  /// Must be called for each communicator. The first time in a process, it says that the plugin is
  /// in use and returns true. `monitor` is null without a history.
  bool announce(const Settings& settings, std::vector<std::string> interfaces,
                std::shared_ptr<history::Monitor> monitor);
  /// Returns the count for the whole node. It first looks for any missing ranks, which
  /// have all announced themselves by the time that NCCL connects.
  std::shared_ptr<transport::WaitingReceivers> waiting_receivers();
  void add_send(const transport::Completion& send);
  void add_receive(const transport::Completion& receive);
  /// One thread calls this every second.
  void tick();
  /// Prints the totals unless they are the same as last time. A forked process prints nothing.
  void print_totals() noexcept { update(Occasion::report); }
  /// The same for the last time.
  void finish() noexcept;

 private:
  enum class Occasion : std::uint8_t { tick, report, end };

  void update(Occasion occasion) noexcept;
  Record publish(Occasion occasion) GRADWIRE_REQUIRES(mutex_);
  void find_ranks() GRADWIRE_REQUIRES(mutex_);
  void print(const Record& record) GRADWIRE_REQUIRES(mutex_);
  void explain_silence(const Record& record, Occasion occasion) GRADWIRE_REQUIRES(mutex_);

  std::atomic<int> process_ = 0;  ///< the one that has announced the plugin
  std::uint64_t interval_s_ = 60, elapsed_s_ = 0, silent_s_ = 0;  ///< Only tick() uses these.
  std::atomic<bool> has_traffic_ = false;                         ///< on this node

  Mutex traffic_mutex_;  ///< locked last, and never for long
  Traffic traffic_ GRADWIRE_GUARDED_BY(traffic_mutex_);
  /// It is replaced under both mutexes. Traffic is added under the first, and read under the other.
  std::unique_ptr<NodeRanks> node_;

  Mutex mutex_;
  ReportForm form_ GRADWIRE_GUARDED_BY(mutex_) = ReportForm::text;
  RankIdentity identity_ GRADWIRE_GUARDED_BY(mutex_);
  std::shared_ptr<history::Monitor> monitor_ GRADWIRE_GUARDED_BY(mutex_);
  StatusFile file_ GRADWIRE_GUARDED_BY(mutex_);
  RehearsalLog rehearsal_log_ GRADWIRE_GUARDED_BY(mutex_);
  std::optional<std::uint64_t> printed_bytes_ GRADWIRE_GUARDED_BY(mutex_);
  std::size_t expected_ranks_ GRADWIRE_GUARDED_BY(mutex_) = 1;
  std::optional<unsigned> ranks_in_job_ GRADWIRE_GUARDED_BY(mutex_);
  /// NCCL names these before it chooses the plugin.
  std::vector<std::uint64_t> first_communicators_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::nccl
