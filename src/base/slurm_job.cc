#include "base/slurm_job.h"

#include <algorithm>
#include <cctype>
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

/// Returns the settings in lower case and without spaces, each line after a line break.
std::optional<std::string> read_configuration(const std::filesystem::path& path) {
  std::ifstream file(path);
  if (!file) return std::nullopt;
  std::string settings;
  for (std::string line; std::getline(file, line);) {
    settings += '\n';
    for (const unsigned char letter : line.substr(0, line.find('#')))
      if (std::isspace(letter) == 0) settings += static_cast<char>(std::tolower(letter));
  }
  return settings;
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
      .configuration = environment_variable("SLURM_CONF"),
  };
}

std::optional<bool> enforces_memory(const SlurmJob& job, const std::filesystem::path& root) {
  // A cluster without configuration files on its nodes keeps a copy in /run.
  std::vector<std::filesystem::path> paths{"/etc/slurm/slurm.conf", "/run/slurm/conf/slurm.conf"};
  if (!job.configuration.empty()) paths = {job.configuration};
  for (std::filesystem::path path : paths) {
    path = root / path.relative_path();
    std::optional<std::string> settings = read_configuration(path);
    if (!settings) continue;
    // A container may hide the cgroup that enforces the limit.
    *settings += read_configuration(path.replace_filename("cgroup.conf")).value_or("");
    const auto has = [&](const char* text) { return settings->find(text) != std::string::npos; };
    if (has("overmemorykill") || has("memlimitenforce=yes") || has("constrainramspace=yes"))
      return true;
    return has("\ninclude") ? std::nullopt : std::optional(false);
  }
  return std::nullopt;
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
