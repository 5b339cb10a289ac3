// What the plugin tells the user. It writes to stderr itself, because NCCL's logger is silent
// unless NCCL_DEBUG is set.
#pragma once

#include <mutex>
#include <string>

#include "nccl/history/monitor.h"
#include "nccl/record.h"
#include "nccl/settings.h"
#include "nccl/status_file.h"

namespace gradwire::nccl {

/// Prints one line that names the host and the process.
void print_line(const std::string& text);

/// Keeps this process's record. A thread publishes it every second and prints it at intervals that
/// double, so a job that is killed has reported too. Thread-safe, and must never be destroyed.
class Report {
 public:
  /// Says once that the plugin is in use. `monitor` is null without a history.
  void announce(const Settings& settings, std::vector<std::string> interfaces,
                std::shared_ptr<history::Monitor> monitor);
  void add_send(const transport::Completion& send);
  void add_receive(std::size_t bytes);
  /// Prints the totals unless they are the same as last time. A forked process prints nothing.
  void print_totals() noexcept { update(true); }

 private:
  void run();
  void update(bool prints) noexcept;
  Record publish();
  void print(const Record& record, const std::string& sentence) const;

  std::atomic<int> process_ = 0;  ///< the one that has announced the plugin

  std::mutex traffic_mutex_;  ///< locked last, and never for long
  Traffic traffic_;

  std::mutex mutex_;  ///< guards the fields below
  ReportForm form_ = ReportForm::text;
  RankIdentity identity_;
  std::shared_ptr<history::Monitor> monitor_;
  StatusFile file_;
  std::optional<std::uint64_t> printed_bytes_;
};

}  // namespace gradwire::nccl
