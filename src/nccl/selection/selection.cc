#include "nccl/selection/selection.h"

#include <atomic>
#include <cstdlib>
#include <sstream>
#include <strings.h>

#include "base/environment.h"
#include "base/formatted.h"
#include "nccl/selection/other_plugin.h"
#include "nccl/selection/rdma.h"
#include "transport/nccl_encryption.h"

namespace gradwire::nccl {
namespace {

std::atomic<const void*>& nccl_code() {
  static std::atomic<const void*> address = nullptr;
  return address;
}

Selection decline(Verdict verdict, const std::string& reason) {
  return {
      .verdict = verdict,
      .message = reason + ". To use gradwire anyway, run 'gradwire nccl' with --force",
  };
}

bool needs_only_a_plugin(const std::optional<RdmaPort>& port) {
  return port && port->needs_plugin && port->obstacle.empty();
}

/// Accelerate saves its environment in a file that DeepSpeed exports in every later job. The
/// command sets both of these markers, but Accelerate does not save the second one, which is empty.
bool are_variables_left_over() {
  return setting_value("ACCELERATE_USE_DEEPSPEED") == "true" &&
         !environment_variable("NCCL_GRADWIRE_BY_COMMAND").empty() &&
         std::getenv("NCCL_GRADWIRE_THIS_JOB") == nullptr;  // NOLINT(concurrency-mt-unsafe)
}

Selection select_by_settings_and_hardware(bool is_forced) {
  if (is_disabled()) return {.verdict = Verdict::off, .message = "GRADWIRE_DISABLE is set"};
  const std::string network = setting_value("NCCL_NET");
  if (!network.empty() && network != "gradwire" && network != "socket") {
    return {
        .verdict = Verdict::off,
        .message = formatted("NCCL_NET selects '{}'", environment_variable("NCCL_NET")),
    };
  }
  if (transport::must_respect_nccl_encryption(nccl_code())) {
    return {
        .verdict = Verdict::off,
        .message = formatted("this build of NCCL can encrypt its sockets, and the plugin cannot. "
                             "If the job may send clear text, set {}=on on all nodes",
                             transport::kCleartextVariable),
    };
  }
  if (is_forced || network == "socket") return {.verdict = Verdict::force, .message = ""};
  const std::optional<RdmaPort> port = find_rdma_port();
  if (!port) return {};
  if (port->obstacle.empty() && !port->needs_plugin) {
    return decline(Verdict::yield,
                   formatted("this node has InfiniBand or RoCE ({}), which is usually faster than "
                             "compressed TCP",
                             port->device));
  }
  return {
      .message = formatted(
          "NCCL cannot use this node's RDMA device {}, because {}. Repairing that usually gains "
          "more than compression",
          port->device,
          needs_only_a_plugin(port)
              ? "it has no working plugin for it, such as aws-ofi-nccl for EFA"
              : port->obstacle),
  };
}

}  // namespace

void note_nccl_code(const void* address) noexcept { nccl_code() = address; }

Selection select_in_rank(bool is_forced) {
  if (!are_variables_left_over()) return select_by_settings_and_hardware(is_forced);
  return {
      .verdict = Verdict::off,
      .message =
          "its variables are from an earlier job, in which Accelerate saved them in "
          ".deepspeed_env. Remove the lines that name gradwire there",
  };
}

Selection select_before_job(bool is_forced) {
  // The command replaces NCCL_NET, which a rank has to obey.
  if (is_forced) return {.verdict = Verdict::force, .message = ""};
  Selection selection = select_by_settings_and_hardware(false);
  if (selection.verdict == Verdict::off) return decline(Verdict::off, selection.message);
  if (selection.verdict != Verdict::use || other_plugins().empty()) return selection;
  // The script often adds the folder of this device's plugin to the library path.
  if (const std::optional<RdmaPort> port = find_rdma_port(); port && needs_only_a_plugin(port)) {
    return decline(
        Verdict::yield,
        formatted("this node has the RDMA device {}, which NCCL uses through its vendor's "
                  "plugin, such as aws-ofi-nccl for EFA",
                  port->device));
  }
  std::istringstream names(other_plugins());
  for (std::string name; std::getline(names, name, ',');) {
    const PluginState state = names_this_plugin(name) ? PluginState::idle : try_plugin(name);
    if (state == PluginState::idle) continue;
    return decline(Verdict::yield,
                   formatted("NCCL's plugin '{}' {}", name,
                             state == PluginState::active ? "finds a device on this node"
                                                          : "cannot be tried outside the job"));
  }
  return selection;
}

bool names_this_plugin(std::string_view value) {
  return value == "gradwire" || value.ends_with("libnccl-net-gradwire.so");
}

std::string replaced_plugins() {
  const std::string named = environment_variable("NCCL_NET_PLUGIN");
  return named.empty() || names_this_plugin(named)
             ? environment_variable("NCCL_GRADWIRE_REPLACED_PLUGIN")
             : named;
}

std::string other_plugins() {
  const std::string named = replaced_plugins();
  if (named.empty()) return "libnccl-net.so";
  return ::strcasecmp(named.c_str(), "none") == 0 ? "" : named;
}

}  // namespace gradwire::nccl
