// A rank's record in words.
#include <algorithm>

#include "base/formatted.h"
#include "nccl/record.h"

namespace gradwire::nccl {
namespace {

std::string readable_bytes(std::uint64_t count) {
  auto value = static_cast<double>(count);
  for (const char* const unit : {"kB", "MB", "GB"}) {
    value /= 1000;
    if (value < 1000) return formatted("{:.1f} {}", value, unit);
  }
  return formatted("{:.1f} TB", value / 1000);
}

double percent(std::uint64_t part, std::uint64_t whole) {
  return 100 * static_cast<double>(part) / static_cast<double>(whole);
}

std::string describe_shares(const transport::Tally& tally, std::uint64_t bytes) {
  using transport::SentAs;
  std::vector<std::string> parts;
  for (const auto& [form, words] : {
           std::pair(SentAs::reference, "as references"),
           std::pair(SentAs::delta, "as deltas"),
           std::pair(SentAs::coded, "compressed"),
           std::pair(SentAs::faster_uncoded,
                     "uncompressed because the link caused hardly any wait"),
           std::pair(SentAs::incompressible, "incompressible"),
           std::pair(SentAs::too_small, "too small to compress"),
           std::pair(SentAs::turned_off, "with compression turned off"),
       }) {
    if (const double share = percent(tally[form], bytes); share > 0.5)
      parts.push_back(formatted("{:.0f}% {}", share, words));
  }
  return joined(parts, ", ");
}

const char* describe_limit(MemoryLimit::Kind kind) {
  switch (kind) {
    case MemoryLimit::Kind::node:
      return "the node's memory";
    case MemoryLimit::Kind::cgroup:
      return "the cgroup's limit";
    case MemoryLimit::Kind::slurm:
      return "Slurm's limit";
    case MemoryLimit::Kind::numa:
      return "the bound NUMA nodes' memory";
    case MemoryLimit::Kind::address_space:
      return "the address space limit";
  }
  return "";
}

std::string describe_shortage(const HistoryRecord& history) {
  const history::BudgetState& budget = history.budget;
  std::string text =
      "the history lacked memory in its budget of " + readable_bytes(budget.budget_bytes);
  if (!budget.is_stated) {
    text += formatted(", which follows from {} of {}", describe_limit(budget.limit.kind),
                      readable_bytes(budget.limit.total));
  }
  if (history.suggested_bytes > 0) {
    text += formatted(": GRADWIRE_NCCL_HISTORY={}MB would do on this node, if that much is free",
                      history.suggested_bytes / 1'000'000);
  }
  return text;
}

std::string explain_miss(history::Reason reason, const HistoryRecord& history) {
  using enum history::Reason;
  switch (reason) {
    case not_repeated:
      return "the data was new, as gradients and activations are";
    case warming_up:
      return "the history was still storing the data, which gains from the next step on";
    case repeats_rarely:
      return "the data recurs too rarely to be worth its memory";
    case changed_too_much:
      return "the weights had changed too much for a delta";
    case no_memory:
      return describe_shortage(history);
    case no_memory_at_peer:
      return "a peer lacked memory for the history; see that node's report";
    case no_control_socket:
      return "this rank had too few file descriptors (ulimit -n) for the history's socket";
    case control_socket_failed:
      return "the history's socket had been closed, or could not be opened";
    case no_history_at_peer:
      return "a peer has no history; see that node's report";
    case peer_is_behind:
      return "a peer was late, so the sends did not wait for it";
    case resent_too_often:
      return "sending pieces again had cost more than the history had saved";
    case long_round_trip:
      return "the messages took less time to send than their acknowledgments would have";
  }
  return "";
}

std::string describe_history(const Record& record) {
  if (!record.history) return "";
  const HistoryRecord& own = *record.history;
  std::string text;
  if (own.peak_bytes > 0) text = "; the history took up to " + readable_bytes(own.peak_bytes);
  if (own.suggested_bytes > 0) text += "; " + describe_shortage(own);
  // The user can remove these causes. A few megabytes at the start are not worth a mention.
  const auto notable = std::max<std::uint64_t>(record.traffic.sent_bytes / 20, 8'000'000);
  using enum history::Reason;
  for (auto reason :
       {no_memory_at_peer, no_control_socket, control_socket_failed, no_history_at_peer}) {
    if (own.missed_bytes.at(static_cast<std::size_t>(reason)) > notable)
      text += "; " + explain_miss(reason, own);
  }
  return text;
}

}  // namespace

std::vector<Loss> losses_of(const Record& record) {
  using enum transport::SentAs;
  std::vector<Loss> losses;
  const auto add = [&](const char* reason, std::uint64_t bytes, const std::string& explanation) {
    if (bytes > 0) losses.push_back({.reason = reason, .bytes = bytes, .explanation = explanation});
  };
  const transport::Tally& tally = record.traffic.tally;
  add("fast_link", tally[faster_uncoded],
      "the measured wait for the link was less than compressing takes");
  add("incompressible", tally[incompressible], "the data did not compress");
  add("too_small", tally[too_small], "the messages were too small to compress");
  add("compression_off", tally[turned_off], "GRADWIRE_NCCL_COMPRESS is never");
  if (record.history) {
    for (std::size_t i = 0; i < history::kReasonNames.size(); ++i) {
      add(history::kReasonNames.at(i), record.history->missed_bytes.at(i),
          explain_miss(static_cast<history::Reason>(i), *record.history));
    }
  } else {
    add("history_off", record.traffic.sent_bytes, "GRADWIRE_NCCL_HISTORY is off");
  }
  std::ranges::sort(losses, std::greater(), &Loss::bytes);
  return losses;
}

std::string describe_start(const Record& record) {
  const RankIdentity& own = record.identity;
  return formatted("NCCL plugin {} is in use on {}, with {} coding thread{}", own.version,
                   joined(own.interfaces, ", "), own.threads, own.threads == 1 ? "" : "s");
}

std::string describe_totals(const Record& record) {
  const Traffic& traffic = record.traffic;
  const std::uint64_t bytes = traffic.sent_bytes;
  const std::string history = describe_history(record);
  const std::string received = "received " + readable_bytes(traffic.received_bytes);
  if (bytes == 0 && traffic.received_bytes == 0)
    return "has completed no send and no receive" + history;
  if (bytes == 0) return received + ", and had nothing to send" + history;
  // A rank through which a ring only enters the node sends little but headers.
  if (bytes < 100'000 && traffic.tally[transport::SentAs::too_small] == bytes)
    return formatted("{}, and had only {} of small messages to send{}", received,
                     readable_bytes(bytes), history);
  return formatted("sent {} for NCCL's {} ({:.1f}%): {}{}", readable_bytes(traffic.wire_bytes),
                   readable_bytes(bytes), percent(traffic.wire_bytes, bytes),
                   describe_shares(traffic.tally, bytes), history);
}

}  // namespace gradwire::nccl
