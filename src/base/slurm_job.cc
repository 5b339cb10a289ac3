#include "base/slurm_job.h"

#include <algorithm>
#include <charconv>
#include <fstream>
#include <map>
#include <unistd.h>

#include <sys/resource.h>

#include "base/environment.h"

namespace gradwire {
namespace {

/// Returns 0 unless the text starts with a positive number.
int leading_count(const std::string& text) {
  int value = 0;
  std::from_chars(text.data(), text.data() + text.size(), value);
  return std::max(value, 0);
}

std::string first_line_of(const std::filesystem::path& path) {
  std::string line;
  std::getline(std::ifstream(path), line);
  return line;
}

std::vector<int> with_descendants(std::vector<int> ids, std::multimap<int, int> children) {
  for (std::size_t i = 0; i < ids.size(); ++i)
    while (const auto child = children.extract(ids[i])) ids.push_back(child.mapped());
  return ids;
}

}  // namespace

SlurmJob slurm_job() {
  const auto number = [](const char* name) -> std::int64_t {
    return leading_count(environment_variable(name));
  };
  std::int64_t mebibytes = number("SLURM_MEM_PER_NODE");
  if (mebibytes == 0) mebibytes = number("SLURM_MEM_PER_CPU") * number("SLURM_CPUS_ON_NODE");
  if (mebibytes == 0) mebibytes = number("SLURM_MEM_PER_GPU") * number("SLURM_GPUS_ON_NODE");
  // A plain `srun --mem` sets none of these. It sets this limit, which Linux itself ignores.
  rlimit resident{};
  if (mebibytes == 0 && number("SLURM_JOB_ID") > 0 && ::getrlimit(RLIMIT_RSS, &resident) == 0 &&
      resident.rlim_cur != RLIM_INFINITY)
    mebibytes = static_cast<std::int64_t>(resident.rlim_cur >> 20U);
  return {
      .id = environment_variable("SLURM_JOB_ID"),
      .memory_bytes = std::min<std::int64_t>(mebibytes, INT32_MAX) * 1024 * 1024,
  };
}

// Each step of the job has a daemon with a title such as "slurmstepd: [1234.batch]".
SlurmProcesses slurm_processes(const SlurmJob& job, const std::filesystem::path& root) {
  const std::string title = "slurmstepd: [" + job.id + ".";
  std::vector<int> daemons;
  std::multimap<int, int> children;
  std::error_code error;
  for (std::filesystem::directory_iterator entry(root / "proc", error), end; entry != end;
       entry.increment(error)) {
    const int id = leading_count(entry->path().filename());
    // The line is "ID (NAME) STATE PARENT ...".
    const std::string line = id == 0 ? "" : first_line_of(entry->path() / "stat");
    const std::size_t name_end = line.rfind(") ");
    if (name_end == std::string::npos || name_end + 4 >= line.size()) continue;
    if (line.find("(slurmstepd)") != std::string::npos &&
        first_line_of(entry->path() / "cmdline").starts_with(title)) {
      daemons.push_back(id);
    } else {
      children.emplace(leading_count(line.substr(name_end + 4)), id);
    }
  }
  std::vector<int> ids = with_descendants(daemons, children);
  if (std::ranges::count(ids, ::getpid()) > 0) return {.ids = std::move(ids), .is_whole_job = true};
  return {.ids = with_descendants({::getpid()}, children)};
}

}  // namespace gradwire
