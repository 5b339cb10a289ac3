#include "nccl/reporting/job_identity.h"

#include <unistd.h>

#include "base/environment.h"
#include "base/formatted.h"
#include "base/hash.h"
#include "nccl/selection/rehearsal_node.h"
#include "transport/options.h"
#include "transport/sockets/address.h"

namespace gradwire::nccl {

JobIdentity identify_job(bool knows_communicators) {
  std::vector<std::string> variables;
  const auto add = [&](const char* name) {
    if (const std::string value = environment_variable(name); !value.empty())
      variables.push_back(formatted("{}={}", name, value));
  };
  for (const char* const name :
       {"MASTER_ADDR", "MASTER_PORT", "PMIX_NAMESPACE", "PMI_KVSNAME", "SLURM_STEP_ID"})
    add(name);
  const bool has_launcher = !variables.empty();
  add("SLURM_JOB_ID");  // This alone names no job, because one allocation can run several.

  JobIdentity job;
  job.launcher = joined(variables, " ");
  job.needs_shared_communicator = !has_launcher && knows_communicators;
  std::string text = formatted("{} {} {} {}", job.launcher, environment_variable("NCCL_HOSTID"),
                               transport::host_name(), transport::build_version());
  if (const std::optional<RehearsalNode>& node = rehearsal_node()) text += node->host_id;
  if (!has_launcher && !knows_communicators) {
    // Some launchers, such as Ray, make each worker the leader of a process group of its own.
    text += formatted(" {} {}", ::getppid(), ::getpgrp() == ::getpid() ? 0 : ::getpgrp());
  }
  job.key = hash64(bytes_of(std::span(text)));
  return job;
}

}  // namespace gradwire::nccl
