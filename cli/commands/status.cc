// gradwire status: the records of the ranks that run the NCCL plugin on this node.
#include <algorithm>
#include <charconv>
#include <filesystem>
#include <fstream>
#include <optional>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "commands/commands.h"
#include "commands/status_text.h"
#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

/// The name comes from src/nccl/reporting/status_file.cc.
constexpr std::string_view kStatusLink = "/memfd:gradwire-status (deleted)";
/// This name comes from src/transport/mesh.cc.
constexpr std::string_view kAttachThread = "gradwire-attach";
constexpr std::size_t kMaxRecordBytes = 65536;

/// Processes come and go, and those of other users are closed, so errors only shorten the list.
std::vector<int> numbered_entries(const std::filesystem::path& folder) {
  std::vector<int> numbers;
  std::error_code error;
  for (std::filesystem::directory_iterator entry(folder, error), end; entry != end;
       entry.increment(error)) {
    const std::string name = entry->path().filename();
    int number = 0;
    if (std::from_chars(name.data(), name.data() + name.size(), number).ec == std::errc())
      numbers.push_back(number);
  }
  return numbers;
}

/// A process in a container knows itself by another id.
int id_in_own_namespace(int process) {
  std::ifstream status(fmt::format("/proc/{}/status", process));
  for (std::string line; std::getline(status, line);)
    if (line.starts_with("NSpid:")) return std::stoi(line.substr(line.find_last_of(" \t")));
  return process;
}

std::optional<RankRecord> record_of_process(int process) {
  namespace fs = std::filesystem;
  const fs::path folder = fmt::format("/proc/{}/fd", process);
  for (const int descriptor : numbered_entries(folder)) {
    const fs::path path = folder / std::to_string(descriptor);
    std::error_code error;
    // The next record has other permissions while the rank writes it.
    const auto is_record = [&] {
      return fs::read_symlink(path, error) == kStatusLink &&
             fs::status(path, error).permissions() == fs::perms::owner_read;
    };
    if (!is_record()) continue;
    std::string text(kMaxRecordBytes, '\0');
    text.resize(
        static_cast<std::size_t>(std::ifstream(path).read(text.data(), kMaxRecordBytes).gcount()));
    if (!is_record()) continue;
    RankRecord record = RankRecord::parse(text);
    // A forked data loader inherits an old record of its rank.
    if (record.at("pid") == id_in_own_namespace(process)) return record;
  }
  return std::nullopt;
}

bool has_attach_traffic(int process) {
  return std::ranges::any_of(
      numbered_entries(fmt::format("/proc/{}/task", process)), [&](int thread) {
        std::string name;
        std::ifstream(fmt::format("/proc/{}/task/{}/comm", process, thread)) >> name;
        return name == kAttachThread;
      });
}

}  // namespace

int run_status(const StatusFlags& flags) {
  const bool lists_all = flags.processes.empty();
  RankRecord records = RankRecord::array();
  std::vector<ProcessStatus> processes;
  const auto show = [&](int process) {
    try {
      std::optional<RankRecord> record = record_of_process(process);
      if (!record && lists_all) return;
      if (!record) fail(ErrorKind::io, "it is not a process of yours that runs the NCCL plugin");
      (*record)["has_attach_traffic"] = has_attach_traffic(process);
      processes.push_back(read_process_status(process, *record));
      records.push_back(*record);
    } catch (const RankRecord::exception& error) {
      fail(ErrorKind::corrupt, "its record cannot be read: " + printable(error.what()));
    }
  };
  int code = kExitOk;
  for (const int process : lists_all ? numbered_entries("/proc") : flags.processes)
    code = std::max(code, guarded(fmt::format("process {}", process), [&] { show(process); }));
  if (flags.as_json) {
    print(records.dump(2, ' ', true) + "\n");
  } else if (records.empty() && code == kExitOk) {
    print("None of your processes on this node runs the NCCL plugin.\n");
  } else {
    print(describe_jobs(processes));
  }
  return code;
}

}  // namespace gradwire::cli
