#include "nccl/rehearsal_log.h"

#include <chrono>
#include <fstream>
#include <unistd.h>

#include "base/environment.h"
#include "base/formatted.h"
#include "nccl/file_size_limit.h"

namespace gradwire::nccl {

RehearsalLog RehearsalLog::for_this_process() {
  RehearsalLog log;
  // Process ids repeat in containers, so the name also has the time.
  if (const std::string folder = environment_variable("NCCL_GRADWIRE_REHEARSAL"); !folder.empty()) {
    log.path_ = formatted("{}/{}-{}.jsonl", folder, ::getpid(),
                          std::chrono::steady_clock::now().time_since_epoch().count());
  }
  return log;
}

void RehearsalLog::add(const std::string& line, std::uint64_t sent_bytes, bool is_last) {
  // Half an hour of traffic is enough to judge a job, and takes less than 10 MB.
  constexpr std::size_t kMaxLines = 1800;
  // A second with less than this has carried little but barriers.
  constexpr std::uint64_t kMinBytes = 100'000;
  const bool is_due = lines_ < kMaxLines && sent_bytes >= sent_bytes_ + kMinBytes;
  if (path_.empty() || (lines_ > 0 && !is_due && !is_last)) return;
  ++lines_;
  sent_bytes_ = sent_bytes;
  file_bytes_ += line.size();
  if (!is_within_file_size_limit(file_bytes_) ||
      !(std::ofstream(path_, std::ios::app) << line << std::flush))
    path_.clear();
}

}  // namespace gradwire::nccl
