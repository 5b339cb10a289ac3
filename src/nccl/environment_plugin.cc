#include "nccl/environment_plugin.h"

#include <atomic>
#include <sstream>

#include "base/environment.h"
#include "gradwire/error.h"
#include "nccl/other_plugin.h"
#include "nccl/rdma.h"
#include "nccl/report.h"
#include "nccl/selection.h"

namespace gradwire::nccl {
namespace {

struct Answers {
  Verdict verdict = Verdict::off;
  std::string plugins;
  bool is_only_network = false;  ///< NCCL has nothing else but its own sockets.
};

// Older releases take the first network whose name matches NCCL_NET in any letter case, and a
// plugin comes before their own sockets.
std::array<char, 9>& name_of_network() {
  using Name = std::array<char, 9>;
  static Name name = names_this_plugin(environment_variable("NCCL_ENV_PLUGIN")) &&
                             setting_value("NCCL_NET") == "socket"
                         ? Name{"socket"}
                         : Name{"gradwire"};
  return name;
}

bool has_other_networks(const std::string& plugins) {
  std::istringstream names(plugins);
  for (std::string name; std::getline(names, name, ',');)
    if (!names_this_plugin(name) && is_installed(name)) return true;
  const std::optional<RdmaPort> port = find_rdma_port();
  return port && port->obstacle.empty() && !port->needs_plugin;
}

std::atomic<bool>& expects_start() {
  static std::atomic<bool> value = false;
  return value;
}

Selection select_by_settings() {
  try {
    return select_in_rank(read_settings(NcclSockets(), 1).is_forced);
  } catch (const Error& error) {
    return {.verdict = Verdict::off, .message = error.what()};
  }
}

Answers decide_answers() {
  const Selection selection = select_by_settings();
  // If the command has not selected the plugin, it has said why.
  const bool was_selected = setting_value("NCCL_NET") == "gradwire" ||
                            names_this_plugin(environment_variable("NCCL_NET_PLUGIN"));
  if (!uses_plugin(selection.verdict)) {
    if (was_selected) print_line(kRefusal + selection.message);
    return {.verdict = selection.verdict, .plugins = replaced_plugins()};
  }
  expects_start() = was_selected;
  // NCCL takes the first plugin of a list that has a device. This library is loaded already, so its
  // name is found whatever the library path is.
  const std::string others = selection.verdict == Verdict::force ? "" : other_plugins();
  // A communicator can ask for "socket" by name. NCCL_NET overrides that, but rules out all other
  // networks. If there are any, the plugin answers to that name instead.
  const bool is_only_network = !has_other_networks(others);
  if (!is_only_network) name_of_network() = {"socket"};
  return {
      .verdict = selection.verdict,
      .plugins = others + (others.empty() ? "gradwire" : ",gradwire"),
      .is_only_network = is_only_network,
  };
}

}  // namespace

const char* value_for_nccl(const char* name) noexcept {
  const char* const value = std::getenv(name);  // NOLINT(concurrency-mt-unsafe)
  const std::string_view asked = name;
  if (asked != "NCCL_NET" && !asked.starts_with("NCCL_NET_PLUGIN")) return value;
  try {
    // It is never destroyed, because NCCL's threads may still ask while the process exits.
    static const Answers& answers = *new Answers(decide_answers());
    const bool is_used = uses_plugin(answers.verdict);
    if (asked == "NCCL_NET_PLUGIN")
      return answers.plugins.empty() ? nullptr : answers.plugins.c_str();
    if (asked == "NCCL_NET_PLUGIN_REF_COUNT") return is_used ? "1" : value;
    if (asked != "NCCL_NET") return value;
    const std::string network = setting_value(name);
    if (network != "gradwire" && (!is_used || (network != "socket" && !network.empty())))
      return value;
    // A plugin that has been ruled out since then must leave the communicator to NCCL's sockets.
    const bool insists = answers.is_only_network && select_by_settings().verdict != Verdict::off;
    return insists ? network_name() : nullptr;
  } catch (const std::exception&) {
    return value;
  }
}

bool is_expected_to_start() noexcept { return expects_start(); }

const char* network_name() noexcept { return name_of_network().data(); }

}  // namespace gradwire::nccl
