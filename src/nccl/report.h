// What the plugin tells the user. It writes to stderr itself, because NCCL's logger is silent
// unless NCCL_DEBUG is set.
#pragma once

#include <mutex>
#include <string>

#include "transport/connection.h"
#include "transport/socket.h"

namespace gradwire::nccl {

/// Prints one line that names the host and the process.
void print_line(const std::string& text);

/// Counts what this process has sent, and prints the totals at intervals that double. A job that is
/// killed has therefore reported its savings too. Thread-safe.
class Report {
 public:
  void set_quiet(bool is_quiet);
  /// Says once that the plugin is in use.
  void announce(const std::string& text);
  void add(const transport::Completion& send);
  /// Prints the totals unless they are the same as last time. A forked process prints nothing.
  void print_totals();

 private:
  void print_totals_locked();

  std::mutex mutex_;
  bool is_quiet_ = false;
  std::atomic<int> process_ = 0;  ///< the one that has announced the plugin
  std::uint64_t bytes_ = 0, wire_bytes_ = 0;
  transport::Tally tally_;
  std::optional<std::uint64_t> printed_bytes_;
  transport::Clock::time_point next_report_;
  std::chrono::seconds interval_{60};
};

}  // namespace gradwire::nccl
