#include "nccl/reporting/rehearsal_log.h"

#include <algorithm>
#include <chrono>
#include <fstream>
#include <unistd.h>

#include "base/environment.h"
#include "base/formatted.h"
#include "nccl/reporting/file_size_limit.h"
#include "nccl/selection/rehearsal_node.h"

namespace gradwire::nccl {
namespace {

std::string with_rehearsal_field(const std::string& record) {
  std::string place;
  if (const std::optional<RehearsalNode>& node = rehearsal_node())
    place =
        formatted(R"(,"node":"{}","rank":{},"ranks":{})", node->host_id, node->rank, node->ranks);
  return formatted(R"({{"rehearsal":{{"has_nccl_asked":{}{}}},{})", does_nccl_ask(), place,
                   record.substr(1));
}

}  // namespace

RehearsalLog RehearsalLog::for_this_process() {
  RehearsalLog log;
  // Process ids repeat in containers, so the name also has the time.
  if (const std::string folder = environment_variable("NCCL_GRADWIRE_REHEARSAL"); !folder.empty()) {
    log.path_ = formatted("{}/{}-{}.jsonl", folder, ::getpid(),
                          std::chrono::steady_clock::now().time_since_epoch().count());
  }
  return log;
}

void RehearsalLog::add(const std::string& record, std::uint64_t traffic_bytes, bool is_last) {
  // A second with less than this has carried little but barriers.
  constexpr std::uint64_t kMinBytes = 100'000;
  // After so many seconds of even traffic the lines thin out, and a day takes about 2,000.
  constexpr std::uint64_t kResolution = 300;
  const bool is_due =
      traffic_bytes >= traffic_bytes_ + std::max(kMinBytes, traffic_bytes_ / kResolution);
  if (path_.empty() || (file_bytes_ > 0 && !is_due && !is_last)) return;
  traffic_bytes_ = traffic_bytes;
  const std::string line = with_rehearsal_field(record);
  file_bytes_ += line.size();
  if (!is_within_file_size_limit(file_bytes_) ||
      !(std::ofstream(path_, std::ios::app) << line << std::flush))
    path_.clear();
}

}  // namespace gradwire::nccl
