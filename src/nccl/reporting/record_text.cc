// A rank's record in words.
#include <algorithm>

#include "base/formatted.h"
#include "nccl/reporting/record.h"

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

std::string describe_shares(const Traffic& traffic) {
  using transport::SentAs;
  std::vector<std::string> parts;
  const auto add = [&](std::uint64_t bytes, const char* words) {
    if (const double share = percent(bytes, traffic.sent_bytes); share > 0.5)
      parts.push_back(formatted("{:.0f}% {}", share, words));
  };
  add(traffic.constant_bytes, "constant data");
  transport::Tally tally = traffic.tally;
  tally[SentAs::coded] -= traffic.constant_bytes;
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
    add(tally[form], words);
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
      return "the history was storing data that had recurred, which gains only if later steps "
             "send it again";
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
    case deltas_too_slow:
      return "making deltas would have taken longer than sending the changed weights whole";
  }
  return "";
}

std::string explain(Cause cause, const HistoryRecord& history) {
  switch (cause) {
    case Cause::fast_link:
      return "the measured wait for the link was less than compressing takes";
    case Cause::incompressible:
      return "the data did not compress";
    case Cause::too_small:
      return "the messages were too small to compress";
    case Cause::compression_off:
      return "GRADWIRE_NCCL_COMPRESS is never";
    case Cause::history_off:
      return "GRADWIRE_NCCL_HISTORY is off";
    case Cause::new_f32:
      return "gradients or activations travel in f32; in bf16 they would take fewer bytes, but "
             "change your results";
    case Cause::weights_in_f32:
      return "weights travel in f32, where a step changes most of their bits; mixed precision in "
             "bf16 gives far smaller deltas, but changes your results";
    case Cause::weights_in_f16:
      return "weights travel in fp16, where a step changes more bits than in bf16";
    case Cause::deltas:
      return "changes of weights, which grow with the learning rate";
    case Cause::headers:
      return "the framing of messages, and a few bytes for each block that was left out";
    case Cause::resent:
      return "pieces were sent again, because a peer was late or had lost a part of its history";
    case Cause::not_repeated:
      break;
  }
  return explain_miss(static_cast<history::Reason>(cause), history);
}

std::string describe_memory(const HistoryRecord& history) {
  std::string text;
  if (history.peak_bytes > 0)
    text = "; the history took up to " + readable_bytes(history.peak_bytes);
  if (history.suggested_bytes > 0) text += "; " + describe_shortage(history);
  return text;
}

std::string describe_history(const Record& record) {
  if (!record.history) return "";
  const HistoryRecord& own = *record.history;
  std::string text = describe_memory(own);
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

/// A node's ranks share one budget, so this rank's applies to all.
HistoryRecord history_of_node(const Record& record) {
  HistoryRecord history = record.history.value_or(HistoryRecord());
  history.peak_bytes = record.node.peak_history_bytes;
  history.suggested_bytes = record.node.suggested_history_bytes;
  return history;
}

/// Below this, a direction has carried little but barriers and their headers.
constexpr std::uint64_t kMinComparedBytes = 100'000;

struct Direction {
  std::uint64_t bytes = 0;
  std::uint64_t wire_bytes = 0;
};

std::string describe_direction(Direction total, Direction recent) {
  if (total.bytes == 0) return "nothing";
  if (total.bytes < kMinComparedBytes)
    return formatted("only {} of small messages", readable_bytes(total.bytes));
  std::string shares = formatted("{:.1f}%", percent(total.wire_bytes, total.bytes));
  if (recent.bytes >= kMinComparedBytes && recent.bytes < total.bytes)
    shares += formatted(", recently {:.1f}%", percent(recent.wire_bytes, recent.bytes));
  return formatted("{} for NCCL's {} ({})", readable_bytes(total.wire_bytes),
                   readable_bytes(total.bytes), shares);
}

void add_loss(std::vector<Loss>& losses, Cause cause, std::uint64_t bytes,
              const HistoryRecord& history) {
  if (bytes == 0) return;
  const auto place = std::ranges::upper_bound(losses, bytes, std::greater(), &Loss::bytes);
  losses.insert(place,
                {.reason = name_of(cause), .bytes = bytes, .explanation = explain(cause, history)});
}

}  // namespace

std::vector<Loss> losses_of(const Record& record) {
  using transport::SentAs;
  std::vector<Loss> losses;
  const HistoryRecord history = record.history.value_or(HistoryRecord());
  const transport::Tally& tally = record.traffic.tally;
  add_loss(losses, Cause::fast_link, tally[SentAs::faster_uncoded], history);
  add_loss(losses, Cause::incompressible, tally[SentAs::incompressible], history);
  add_loss(losses, Cause::too_small, tally[SentAs::too_small], history);
  add_loss(losses, Cause::compression_off, tally[SentAs::turned_off], history);
  for (std::size_t i = 0; i < history.missed_bytes.size(); ++i)
    add_loss(losses, static_cast<Cause>(i), history.missed_bytes.at(i), history);
  if (!record.history) add_loss(losses, Cause::history_off, record.traffic.sent_bytes, history);
  return losses;
}

std::vector<Loss> causes_of(const Totals& totals, const Record& record) {
  std::vector<Loss> causes;
  const HistoryRecord history = history_of_node(record);
  for (std::size_t i = 0; i < kCauseCount; ++i)
    add_loss(causes, static_cast<Cause>(i), totals.wire_bytes_by_cause.at(i), history);
  return causes;
}

std::string describe_node(const Record& record) {
  const NodeRecord& node = record.node;
  const auto sent = [](const Totals& totals) {
    return Direction{.bytes = totals.sent_bytes, .wire_bytes = wire_bytes(totals)};
  };
  const auto received = [](const Totals& totals) {
    return Direction{.bytes = totals.received_bytes, .wire_bytes = totals.received_wire_bytes};
  };
  return formatted("{} sent {}, and received {}{}",
                   node.ranks == 1 ? "this rank" : formatted("this node's {} ranks", node.ranks),
                   describe_direction(sent(node.total), sent(node.recent)),
                   describe_direction(received(node.total), received(node.recent)),
                   describe_memory(history_of_node(record)));
}

std::vector<std::string> describe_savings(const Totals& total) {
  using transport::Saving;
  if (total.sent_bytes < kMinComparedBytes || saved_bytes(total) == 0) return {};
  const auto share = [&](Saving saving) {
    return percent(total.savings[saving], total.sent_bytes);
  };
  std::vector<std::string> lines;
  lines.push_back(formatted(
      "of NCCL's bytes, constant data saved {:.1f}%, references {:.1f}%, deltas {:.1f}% and "
      "compression {:.1f}%; overhead added {:.1f}%",
      share(Saving::constant_data), share(Saving::references), share(Saving::deltas),
      share(Saving::compression), percent(overhead_bytes(total), total.sent_bytes)));
  if (2 * total.savings[Saving::constant_data] > total.sent_bytes) {
    lines.emplace_back(
        "most of the data was constant, such as zeros. If this is a benchmark, it shows neither "
        "the link's bandwidth nor a job's gain; GRADWIRE_NCCL_COMPRESS=never measures the link");
  }
  return lines;
}

std::vector<std::string> describe_causes(const Record& record, double min_percent) {
  std::vector<std::string> lines;
  const Totals& recent = record.node.recent;
  if (recent.sent_bytes < kMinComparedBytes) return lines;
  for (const Loss& cause : causes_of(recent, record)) {
    if (const double share = percent(cause.bytes, wire_bytes(recent)); share >= min_percent)
      lines.push_back(formatted("{:.0f}% {}: {}", share, cause.reason, cause.explanation));
  }
  return lines;
}

std::string describe_start(const Record& record) {
  const RankIdentity& own = record.identity;
  return formatted("NCCL plugin {} is in use on {}, with up to {} coding thread{}", own.version,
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
                   describe_shares(traffic), history);
}

}  // namespace gradwire::nccl
