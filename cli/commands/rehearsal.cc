#include "commands/rehearsal.h"

#include <cerrno>
#include <cstdio>
#include <cstdlib>

#include "commands/rehearsal_summary.h"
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

}  // namespace

Variables socket_only_variables() {
  Variables variables{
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
  const int status = run_in_child(start);
  // The job's status counts, even if there is no summary.
  guarded("the rehearsal has no summary", [&] {
    std::ignore = std::fputs(summarize_rehearsal(folder, status != 0).c_str(), stderr);
  });
  std::error_code ignored;
  std::filesystem::remove_all(folder, ignored);
  return end_like(status);
}

}  // namespace gradwire::cli
