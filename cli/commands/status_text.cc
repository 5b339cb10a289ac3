#include "commands/status_text.h"

#include <algorithm>
#include <ctime>
#include <set>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

using JobProcesses = std::vector<const ProcessStatus*>;

/// A rank renews its record every second.
constexpr double kStaleRecordSeconds = 5;

std::string describe_rank_memory(const RankRecord& history) {
  if (history.is_null()) return "off";
  const RankRecord& budget = history.at("budget");
  const int ranks = budget.at("ranks");
  return fmt::format(
      "{}; {} {} {} of a budget of {} ({} limit {})", rounded_size(history.at("held_bytes")), ranks,
      ranks == 1 ? "rank uses" : "ranks use", rounded_size(budget.at("used_bytes")),
      rounded_size(budget.at("bytes")), history.at("limit").at("kind").get<std::string>(),
      rounded_size(history.at("limit").at("bytes")));
}

std::string describe_link_estimate(const RankRecord& link) {
  const RankRecord& rate = link.at("bytes_per_s");
  std::string text = "rate not measured";
  if (!rate.is_null())
    text = fmt::format("about {:.3g} Gbit/s per connection", rate.get<double>() * 8e-9);
  if (const RankRecord& time = link.at("round_trip_s"); !time.is_null())
    text += fmt::format(", round trip {:.3g} ms", time.get<double>() * 1e3);
  return text;
}

/// A rank that runs an older plugin reports only its own losses.
std::string describe_losses(const RankRecord& record) {
  std::string text;
  const double sent = record.at("sent_bytes");
  for (const auto& loss : record.at("losses").items()) {
    // The losses include messages that are still open.
    const double bytes = loss.value().at("bytes");
    if (bytes < sent / 100) continue;
    text += labeled_line(
        "Lost", fmt::format("{:.0f}% {}: {}", 100 * bytes / std::max(sent, bytes), loss.key(),
                            loss.value().at("explanation").get<std::string>()));
  }
  return text;
}

std::string describe_rank(int process, const RankRecord& record) {
  std::string text = fmt::format("Process {}", process);
  if (!record.at("rank").is_null()) text += fmt::format(", rank {}", record.at("rank").get<int>());
  const double age_s = static_cast<double>(std::time(nullptr)) - record.at("time").get<double>();
  if (age_s > kStaleRecordSeconds) text += fmt::format(" (not updated for {:.0f} s)", age_s);
  const auto add = [&](const char* label, const std::string& line) {
    text += labeled_line(label, line);
  };
  const bool is_idle = record.at("sent_bytes") == 0 && record.at("received_bytes") == 0;
  add("Traffic", is_idle ? "none to or from other nodes" : record.at("summary").get<std::string>());
  if (!is_idle) add("Received", rounded_size(record.at("received_bytes")));
  if (record.at("has_attach_traffic"))
    add("Attach",
        "has sent tensors over its own connections, which these figures leave out; see "
        "stats(model)");
  if (is_idle) return text;
  const RankRecord& coding = record.at("coding");
  const RankRecord& sockets = record.at("sockets");
  add("Link", fmt::format("compression {} ({}); sockets: {} ({})",
                          coding.at("is_on").get<bool>() ? "on" : "off",
                          coding.at("reason").get<std::string>(), sockets.at("count").get<int>(),
                          sockets.at("reason").get<std::string>()));
  if (record.contains("usable_threads")) {  // An older plugin lacks these fields.
    add("", describe_link_estimate(record.at("link")));
    const RankRecord& threads = record.at("usable_threads");
    add("Threads",
        fmt::format("{} of {} usable ({})", threads.at("count").get<int>(),
                    record.at("threads").get<int>(), threads.at("limit").get<std::string>()));
  }
  add("History", describe_rank_memory(record.at("history")));
  if (!record.contains("node")) text += describe_losses(record);
  return text;
}

NodeView read_node_view(const RankRecord& node) {
  const RankRecord& total = node.at("total");
  std::string details;
  for (const RankRecord& line : node.value("main_savings", RankRecord::array()))
    details += labeled_line(details.empty() ? "Saving" : "", line);
  const RankRecord& causes = node.at("main_causes");
  if (!causes.empty()) details += labeled_line("Causes", "of the bytes sent recently:");
  for (const RankRecord& cause : causes) details += labeled_line("", cause);
  return {
      // An older plugin names no members, so all views of its job are taken to overlap.
      .members = node.value("members", std::vector<std::string>{"all"}),
      .ranks = node.at("ranks"),
      .sent_bytes = total.at("sent_bytes"),
      .wire_bytes = total.at("wire_bytes"),
      .received_bytes = total.at("received_bytes"),
      .received_wire_bytes = total.at("received_wire_bytes"),
      .summary = node.at("summary"),
      .details = details,
  };
}

/// Chooses the processes with the fullest views, such that no rank is counted twice. That is a
/// single process, unless containers hide the ranks from each other.
JobProcesses choose_reporters(JobProcesses processes) {
  std::ranges::sort(processes, std::greater(), [](const ProcessStatus* process) {
    const NodeView& node = process->node;
    return std::pair(node.ranks, node.sent_bytes + node.received_bytes);
  });
  JobProcesses reporters;
  std::set<std::string> counted;
  for (const ProcessStatus* const process : processes) {
    const std::vector<std::string>& members = process->node.members;
    if (std::ranges::any_of(members, [&](const auto& id) { return counted.contains(id); }))
      continue;
    counted.insert(members.begin(), members.end());
    reporters.push_back(process);
  }
  return reporters;
}

std::string compare_with_nccl(std::uint64_t wire_bytes, std::uint64_t bytes) {
  if (bytes == 0) return "nothing";
  if (bytes < 100'000) return "only small messages";
  const auto wire = static_cast<double>(wire_bytes);
  const auto plain = static_cast<double>(bytes);
  return fmt::format("{} for NCCL's {} ({:.1f}%)", rounded_size(wire), rounded_size(plain),
                     100 * wire / plain);
}

std::string describe_sum(const JobProcesses& reporters) {
  NodeView sum;
  for (const ProcessStatus* const process : reporters) {
    sum.ranks += process->node.ranks;
    sum.sent_bytes += process->node.sent_bytes;
    sum.wire_bytes += process->node.wire_bytes;
    sum.received_bytes += process->node.received_bytes;
    sum.received_wire_bytes += process->node.received_wire_bytes;
  }
  return fmt::format("this node's {} ranks sent {}, and received {}", sum.ranks,
                     compare_with_nccl(sum.wire_bytes, sum.sent_bytes),
                     compare_with_nccl(sum.received_wire_bytes, sum.received_bytes));
}

std::string describe_job(const JobProcesses& processes) {
  const JobProcesses reporters = choose_reporters(processes);
  const ProcessStatus& first = *reporters.front();
  const bool is_split = reporters.size() > 1;
  std::string text = first.job_heading;
  if (!first.job.empty()) {
    text += labeled_line("Traffic", is_split ? describe_sum(reporters) : first.node.summary);
    if (!is_split) text += first.node.details;
  }
  for (const ProcessStatus* const process : processes) {
    text += "\n\n" + process->text;
    if (is_split && std::ranges::count(reporters, process) > 0) text += process->node.details;
  }
  return text + "\n";
}

}  // namespace

std::string rounded_size(double bytes) {
  return bytes < 1e9 ? fmt::format("{:.1f} MB", bytes / 1e6)
                     : fmt::format("{:.1f} GB", bytes / 1e9);
}

std::string labeled_line(const char* label, const std::string& line) {
  return fmt::format("\n  {:<9}{}", label, printable(line));
}

ProcessStatus read_process_status(int process, const RankRecord& record) {
  ProcessStatus status;
  status.text = describe_rank(process, record);
  if (!record.contains("node")) {
    status.job_heading = "Ranks with an older plugin, which does not name their job";
    return status;
  }
  const RankRecord& node = record.at("node");
  status.job = node.at("job");
  std::string heading =
      fmt::format("Job on {}, id {}", record.at("host").get<std::string>(), status.job);
  if (const std::string launcher = node.value("launcher", ""); !launcher.empty())
    heading += " (" + launcher + ")";
  status.job_heading = printable(heading);
  status.node = read_node_view(node);
  return status;
}

std::string describe_jobs(const std::vector<ProcessStatus>& processes) {
  std::string text;
  std::set<std::string> described;
  for (const ProcessStatus& first : processes) {
    if (!described.insert(first.job).second) continue;
    JobProcesses job;
    for (const ProcessStatus& process : processes)
      if (process.job == first.job) job.push_back(&process);
    text += (text.empty() ? "" : "\n") + describe_job(job);
  }
  return text;
}

}  // namespace gradwire::cli
