#include "commands/rehearsal.h"

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstdlib>

#include <fmt/format.h>

#include "commands/rehearsal_summary.h"
#include "commands/status_text.h"
#include "io/child_process.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

std::filesystem::path create_log_folder() {
  const std::string named = environment_value("TMPDIR");
  const std::string parent = named.empty() ? "/tmp" : named;
  std::string path = std::filesystem::absolute(parent) / "gradwire-rehearsal-XXXXXX";
  if (::mkdtemp(path.data()) == nullptr)
    fail_errno("cannot create a folder for the rehearsal's records in " + parent, errno);
  return path;
}

/// Returns the variable by which this command is itself one of several ranks, or "".
std::string inherited_rank_variable() {
  for (const auto& [rank, ranks] : {
           std::pair{"RANK", "WORLD_SIZE"},
           {"LOCAL_RANK", "WORLD_SIZE"},
           {"LOCAL_RANK", "LOCAL_WORLD_SIZE"},
           {"OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"},
           {"PMI_RANK", "PMI_SIZE"},
           {"SLURM_PROCID", "SLURM_STEP_NUM_TASKS"},
       }) {
    const bool has_others = std::strtol(environment_value(ranks).c_str(), nullptr, 10) > 1;
    if (has_others && !environment_value(rank).empty()) return rank;
  }
  return "";
}

/// Returns what the command's environment lacks for two nodes, or "". The answer stays the same
/// once the rehearsal's variables are set.
std::string need_for_two_nodes() {
  // A command that is a rank either gets the records of no other rank, or passes its own number on
  // to all ranks that its job spawns. Both give a result only if each GPU is a node.
  if (const std::string rank = inherited_rank_variable(); !rank.empty())
    return fmt::format("this command in front of the launcher, with {} unset", rank);
  // A half needs shared memory. NCCL reads this number in any base, and a rehearsal sets it too.
  if (std::strtoll(environment_value("NCCL_SHM_DISABLE").c_str(), nullptr, 0) == 1 &&
      environment_value("NCCL_GRADWIRE_TWO_NODES") != "1")
    return "shared memory, which your NCCL_SHM_DISABLE turns off";
  return "";
}

double free_shared_memory() {
  std::error_code error;
  const std::uintmax_t bytes = std::filesystem::space("/dev/shm", error).available;
  return error ? 0 : static_cast<double>(bytes);
}

/// NCCL's network proxy takes up to 68 MB for each rank and communicator, and the buffers within a
/// node take more. A larger limit costs nothing, so the advice is generous.
void advise_on_shared_memory(double free_bytes, int ranks) {
  constexpr double kAmpleBytesPerRank = 500e6;
  if (free_bytes >= kAmpleBytesPerRank * ranks) return;
  report("", fmt::format("/dev/shm has only {} free, and a rehearsal needs more of it than a plain "
                         "job. If NCCL cannot create its shared memory, start the container with "
                         "--shm-size={}g",
                         rounded_size(free_bytes), std::max(ranks, 8)));
}

}  // namespace

void warn_of_small_shared_memory() { advise_on_shared_memory(free_shared_memory(), 2); }

Variables rehearsal_variables() {
  Variables variables{
      {"NCCL_GRADWIRE_TWO_NODES", need_for_two_nodes().empty() ? "1" : "0"},
      // A machine's own graph names GPUs that a node lacks. An empty file also overrides nccl.conf.
      {"NCCL_GRAPH_FILE", "/dev/null"},
      // Without these two paths, NCCL drops the other GPUs from each rank's view of the machine.
      {"NCCL_P2P_DISABLE", "1"},
      {"NCCL_SHM_DISABLE", "1"},
      {"NCCL_NET_DISABLE_INTRA", "0"},
      // These use NVLink regardless: the switch's sums, the links between hosts, and the kernels
      // and copy engines that work on registered windows.
      {"NCCL_NVLS_ENABLE", "0"},
      {"NCCL_MNNVL_ENABLE", "0"},
      {"NCCL_WIN_ENABLE", "0"},
      // These are the other networks. A vendor's plugin is replaced through NCCL_NET_PLUGIN.
      {"NCCL_IB_DISABLE", "1"},
      {"NCCL_COLLNET_ENABLE", "0"},
  };
  // NCCL uses PAT only if every node has a single GPU, which is rare in a cluster.
  if (environment_value("NCCL_PAT_ENABLE").empty()) variables["NCCL_PAT_ENABLE"] = "0";
  return variables;
}

int rehearse(const std::function<int()>& start) {
  const std::filesystem::path folder = create_log_folder();
  ::setenv("NCCL_GRADWIRE_REHEARSAL", folder.c_str(), 1);
  const double free_bytes = free_shared_memory();  // A failed job leaves its segments behind.
  const int status = run_in_child(start);
  // The job's status counts, even if there is no summary.
  guarded("the rehearsal has no summary", [&] {
    const Rehearsal rehearsal = read_rehearsal(folder);
    const std::string text = summarize_rehearsal(rehearsal, status != 0, need_for_two_nodes());
    std::ignore = std::fputs(text.c_str(), stderr);
    if (status != 0 || rehearsal.seconds == 0) advise_on_shared_memory(free_bytes, rehearsal.ranks);
  });
  std::error_code ignored;
  std::filesystem::remove_all(folder, ignored);
  return end_like(status);
}

}  // namespace gradwire::cli
