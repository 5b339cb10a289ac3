#include "commands/rehearsal_summary.h"

#include <algorithm>
#include <cmath>
#include <fstream>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "commands/status_text.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

/// The plugin cannot see steps, so a rank's warm phase is this part of its seconds with traffic. It
/// leaves out the first broadcast, the steps that fill the history, and a final checkpoint.
constexpr double kWarmFrom = 0.4, kWarmUntil = 0.85;
/// With these records, each half of the warm phase lasts two seconds.
constexpr std::size_t kMinLoggedRecords = 10;
/// A cause that affects a smaller part of NCCL's bytes changes the result by a point at most.
constexpr double kNotablePart = 0.015;
/// If the halves of the warm phase differ by more, their mean may be off by over two points.
constexpr double kMaxDrift = 0.04;

/// These are bytes that a rank has sent. All but `wire` count NCCL's uncompressed bytes.
struct SentCounts {
  double nccl = 0, wire = 0;
  double warming_up = 0, without_memory = 0, late = 0;
  double peak_history = 0;  ///< This is memory, and is never added up.
};

void add_between(SentCounts& sum, const SentCounts& from, const SentCounts& until) {
  for (const auto count : {
           &SentCounts::nccl,
           &SentCounts::wire,
           &SentCounts::warming_up,
           &SentCounts::without_memory,
           &SentCounts::late,
       })
    sum.*count += until.*count - from.*count;
}

double wire_share(const SentCounts& counts) { return counts.wire / counts.nccl; }

SentCounts counts_in(const RankRecord& record) {
  const RankRecord& losses = record.at("losses");
  const auto lost = [&](const char* reason) {
    return losses.contains(reason) ? losses.at(reason).at("bytes").get<double>() : 0;
  };
  const RankRecord& history = record.at("history");
  return {
      .nccl = record.at("sent_bytes"),
      .wire = record.at("wire_bytes"),
      .warming_up = lost("warming_up"),
      .without_memory = lost("no_memory") + lost("no_memory_at_peer"),
      .late = lost("peer_is_behind") +
              (history.is_null() ? 0 : history.at("resent_bytes").get<double>()),
      .peak_history = history.is_null() ? 0 : history.at("peak_bytes").get<double>(),
  };
}

struct Rehearsal {
  int ranks = 0;  ///< It is 0 if no process has used the plugin.
  SentCounts whole, warm, first_half;
  bool has_history = false;
  double peak_history = 0;      ///< of the rank that has held most
  double suggested_budget = 0;  ///< for all ranks together, or 0 if the budget has sufficed
};

void add_memory(Rehearsal& rehearsal, const RankRecord& history) {
  if (history.is_null()) return;
  rehearsal.has_history = true;
  if (const RankRecord& wanted = history.at("budget").at("suggested_bytes"); !wanted.is_null())
    rehearsal.suggested_budget = std::max(rehearsal.suggested_budget, wanted.get<double>());
}

void add_log(Rehearsal& rehearsal, const std::filesystem::path& path) {
  std::ifstream file(path);
  if (!file) fail_errno("cannot open " + path.string(), errno);
  std::vector<SentCounts> seconds;
  // A line without its end is one that a rank was still writing when it was killed.
  for (std::string line; std::getline(file, line) && !file.eof();) {
    try {
      const RankRecord record = RankRecord::parse(line);
      const SentCounts counts = counts_in(record);
      if (!seconds.empty() && counts.nccl == seconds.back().nccl) seconds.pop_back();
      seconds.push_back(counts);
      rehearsal.ranks = std::max(rehearsal.ranks, record.at("node").at("ranks").get<int>());
      add_memory(rehearsal, record.at("history"));
    } catch (const RankRecord::exception& error) {
      fail(ErrorKind::corrupt, "a rank's record cannot be read: " + printable(error.what()));
    }
  }
  if (seconds.empty())
    fail(ErrorKind::io, "a rank could not write its records; set TMPDIR to a folder with space");
  add_between(rehearsal.whole, SentCounts(), seconds.back());
  const auto at = [&](double part) {
    return seconds.at(static_cast<std::size_t>(part * static_cast<double>(seconds.size())));
  };
  // A final checkpoint that gathers the weights twice is stored too, which no step needs.
  const bool has_warm_phase = seconds.size() >= kMinLoggedRecords;
  const SentCounts last = has_warm_phase ? at(kWarmUntil) : seconds.back();
  rehearsal.peak_history = std::max(rehearsal.peak_history, last.peak_history);
  if (!has_warm_phase) return;
  add_between(rehearsal.warm, at(kWarmFrom), at(kWarmUntil));
  add_between(rehearsal.first_half, at(kWarmFrom), at((kWarmFrom + kWarmUntil) / 2));
}

bool lacks_memory(const Rehearsal& rehearsal) {
  const SentCounts& counts = rehearsal.warm.nccl > 0 ? rehearsal.warm : rehearsal.whole;
  return counts.without_memory > kNotablePart * counts.nccl;
}

/// Returns why the run was too short, or null if it was long enough.
const char* why_too_short(const Rehearsal& rehearsal) {
  const SentCounts& warm = rehearsal.warm;
  if (warm.nccl == 0) return "it sent data for less than ten seconds";
  if (warm.warming_up > kNotablePart * warm.nccl) return "the history was still filling";
  SentCounts second_half;
  add_between(second_half, rehearsal.first_half, warm);
  if (std::abs(wire_share(rehearsal.first_half) - wire_share(second_half)) > kMaxDrift)
    return "the share was still changing";
  return nullptr;
}

std::string describe_bytes(const Rehearsal& rehearsal) {
  const SentCounts& warm = rehearsal.warm;
  const char* const shortness = why_too_short(rehearsal);
  const double percent = 100 * wire_share(warm.nccl > 0 ? warm : rehearsal.whole);
  std::string text;
  if (lacks_memory(rehearsal)) {
    text = labeled_line("Bytes",
                        fmt::format("The memory was too small to tell. With a partial history, the "
                                    "plugin sent {:.1f}% of NCCL's bytes.",
                                    percent));
    const std::string budget = fmt::format("GRADWIRE_NCCL_HISTORY={:.0f}MB, if that much is free",
                                           rehearsal.suggested_budget / 1e6);
    return text + labeled_line("", fmt::format("Every GPU keeps a history here. Rehearse with {}, "
                                               "or with fewer GPUs or layers.",
                                               rehearsal.suggested_budget > 0
                                                   ? budget
                                                   : "a larger GRADWIRE_NCCL_HISTORY"));
  }
  if (shortness != nullptr) {
    return labeled_line("Bytes", fmt::format("The run was too short to tell: {}.", shortness)) +
           labeled_line("", fmt::format("So far, the plugin sent {:.1f}% of NCCL's bytes. Rehearse "
                                        "with more steps.",
                                        percent));
  }
  text = labeled_line("Bytes",
                      fmt::format("Once warm, the plugin sent {:.1f}% of NCCL's bytes.", percent));
  if (warm.late > kNotablePart * warm.nccl) {
    text += labeled_line("", fmt::format("It may be up to {:.0f} points less on a cluster, because "
                                         "ranks were late here. They may lack CPU cores.",
                                         std::min(percent, 100 * warm.late / warm.nccl)));
  }
  return text;
}

/// Here each rank is the boundary of a node, so its history is that of a whole node in a cluster.
std::string describe_needed_history(const Rehearsal& rehearsal) {
  if (!rehearsal.has_history) return "It was turned off.";
  const double ranks = std::max(rehearsal.ranks, 2);
  const double bytes = std::max(rehearsal.peak_history, rehearsal.suggested_budget / ranks);
  const bool is_too_short = why_too_short(rehearsal) != nullptr;
  if (bytes == 0) return is_too_short ? "None so far." : "None, since no data was sent repeatedly.";
  // An all-gather among n ranks passes n - 1 of its n shards through each link.
  const double for_many = bytes * ranks / (ranks - 1);
  if (is_too_short)
    return fmt::format("Each node of a cluster would need at least {}.", rounded_size(bytes));
  return fmt::format("Each node would need {} in a cluster of {} GPUs, and up to {} with more.",
                     rounded_size(bytes), rehearsal.ranks, rounded_size(for_many));
}

}  // namespace

std::string summarize_rehearsal(const std::filesystem::path& folder, bool has_job_failed) {
  Rehearsal rehearsal;
  for (const auto& entry : std::filesystem::directory_iterator(folder))
    add_log(rehearsal, entry.path());
  if (has_job_failed && rehearsal.whole.nccl == 0)
    return "gradwire: the rehearsal has no result, because the job failed before it sent data.\n";
  if (rehearsal.ranks == 0) {
    return "gradwire: the rehearsal has no result, because no process of the job has used the "
           "plugin. The job must use NCCL on this machine, and must not set NCCL_NET or "
           "NCCL_NET_PLUGIN.\n";
  }
  if (rehearsal.whole.nccl == 0) {
    return "gradwire: the rehearsal has no result, because the job has sent nothing through the "
           "plugin. It needs two GPUs or more, and must not set NCCL_P2P_DISABLE or "
           "NCCL_SHM_DISABLE.\n";
  }
  return fmt::format("gradwire: rehearsal with {} GPUs, each as a node", rehearsal.ranks) +
         describe_bytes(rehearsal) + labeled_line("History", describe_needed_history(rehearsal)) +
         labeled_line("Speed",
                      "The speed of this run means nothing. The doctor predicts it on a cluster.") +
         "\n";
}

}  // namespace gradwire::cli
