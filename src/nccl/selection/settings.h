// The plugin's environment variables: docs/reference/nccl.md.
#pragma once

#include "nccl/history/settings.h"
#include "transport/options.h"

namespace gradwire::nccl {

/// How NCCL's socket transport serves a connection. Without helper threads it uses one socket.
struct NcclSockets {
  unsigned threads = 0;
  unsigned per_thread = 1;
};

/// Returns how many ranks the launcher has started on this node, or 1 if it does not say.
int ranks_on_node();

/// Returns how many ranks the whole job has, if the launcher says so.
std::optional<unsigned> ranks_in_job();

enum class ReportForm : std::uint8_t { none, text, json };

struct Settings {
  transport::Options transport;
  history::Settings history;
  bool is_forced = false;
  ReportForm report = ReportForm::text;
  std::optional<unsigned> rank;  ///< in the job, if the launcher states it
};

/// `defaults` are NCCL's for these devices. Throws Error(invalid_argument), which names the
/// variable, for a bad value.
Settings read_settings(NcclSockets defaults);

}  // namespace gradwire::nccl
