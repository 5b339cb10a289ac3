// What a rank knows about its traffic and memory at one moment: docs/reference/nccl.md.
#pragma once

#include "nccl/history/shared_limits.h"
#include "nccl/history/statistics.h"
#include "nccl/reporting/node_ranks.h"
#include "transport/connection/connection.h"

namespace gradwire::nccl {

struct RankIdentity {
  std::string version, host;
  int process = 0;
  std::optional<unsigned> rank;
  std::vector<std::string> interfaces;
  unsigned threads = 1;
};

struct Traffic {
  std::uint64_t sent_bytes = 0, wire_bytes = 0, received_bytes = 0;
  std::uint64_t resent_bytes = 0;  ///< a part of `wire_bytes`
  transport::Tally tally;
  std::uint64_t constant_bytes = 0;  ///< a part of those that `tally` counts as coded
  /// These applied to the latest large message.
  transport::CodingDecision coding;
  transport::SocketDecision sockets;
  transport::LinkFigures link;
  transport::UsableThreads threads;
};

struct HistoryRecord {
  history::BudgetState budget;
  std::int64_t held_bytes = 0, peak_bytes = 0;
  std::int64_t suggested_bytes = 0;  ///< 0 unless the budget has been too small
  std::uint64_t given_back_bytes = 0;
  std::array<std::uint64_t, history::kReasonNames.size()> missed_bytes{};
};

struct Record {
  RankIdentity identity;
  double time_s = 0;  ///< since 1970
  Traffic traffic;
  std::optional<HistoryRecord> history;  ///< absent if it is turned off
  NodeRecord node;
};

/// Bytes that could have been fewer, or need not have been sent, but for this reason.
struct Loss {
  std::string reason;
  std::uint64_t bytes = 0;
  std::string explanation;
};

/// Counts NCCL's bytes of this rank, largest first. One can miss both the history and compression.
std::vector<Loss> losses_of(const Record& record);
/// Divides the bytes that the node has sent in `totals` among their causes, largest first.
std::vector<Loss> causes_of(const Totals& totals, const Record& record);

/// These return one line.
std::string describe_start(const Record& record);
std::string describe_totals(const Record& record);
std::string describe_node(const Record& record);
std::string as_json(const Record& record);

/// Splits the node's saving in one line, and warns in another if most of the data was constant.
/// Returns nothing if little has been sent, or nothing saved.
std::vector<std::string> describe_savings(const Totals& total);
/// Returns a line for each cause that has at least `min_percent` of the node's recent bytes.
std::vector<std::string> describe_causes(const Record& record, double min_percent);

}  // namespace gradwire::nccl
