#include "nccl/selection/environment_plugin.h"

#include <atomic>
#include <sstream>

#include "base/environment.h"
#include "gradwire/error.h"
#include "nccl/reporting/report.h"
#include "nccl/selection/other_plugin.h"
#include "nccl/selection/rdma.h"
#include "nccl/selection/rehearsal_node.h"
#include "nccl/selection/selection.h"

namespace gradwire::nccl {
namespace {

struct Answers {
  Verdict verdict = Verdict::off;
  std::string plugins;
  bool is_only_network = false;  ///< NCCL has nothing else but its own sockets.
  bool has_rdma = false;         ///< It is usable, and `--force` has put the plugin before it.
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

bool has_other_plugins(const std::string& plugins) {
  std::istringstream names(plugins);
  for (std::string name; std::getline(names, name, ',');)
    if (!names_this_plugin(name) && is_installed(name)) return true;
  return false;
}

bool has_usable_rdma() {
  const std::optional<RdmaPort> port = find_rdma_port();
  return port && port->obstacle.empty() && !port->needs_plugin;
}

struct Progress {
  std::atomic<bool> expects_start = false;
  std::atomic<bool> has_two_entries = false;  ///< in NCCL's list of plugins
  std::atomic<int> loads = 0;                 ///< since that list was made
  std::atomic<bool> is_chosen = false;
};

Progress& progress() {
  static Progress values;
  return values;
}

Selection select_by_settings() {
  try {
    return select_in_rank(read_settings(NcclSockets()).is_forced);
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
  progress().expects_start = was_selected;
  // NCCL takes the first plugin of a list that has a device. This library is loaded already, so its
  // name is found whatever the library path is.
  const std::string others = selection.verdict == Verdict::force ? "" : other_plugins();
  const std::string plugins = others + (others.empty() ? "gradwire" : ",gradwire");
  const bool has_rdma = has_usable_rdma();
  if (!has_rdma && !has_other_plugins(others))
    return {.verdict = selection.verdict, .plugins = plugins, .is_only_network = true};
  // A communicator can ask for "socket" or "gradwire" by name. NCCL_NET overrides that, but would
  // rule out the other networks. So the plugin is listed twice. It answers to the first name, and
  // to the second once NCCL has passed over that entry and loads the next.
  name_of_network() = {"socket"};
  progress().has_two_entries = true;
  return {.verdict = selection.verdict, .plugins = plugins + ",gradwire", .has_rdma = has_rdma};
}

}  // namespace

const char* value_for_nccl(const char* name) noexcept {
  const char* const value = std::getenv(name);  // NOLINT(concurrency-mt-unsafe)
  const std::string_view asked = name;
  try {
    if (const char* const replaced = rehearsal_value(asked)) return replaced;
    if (asked != "NCCL_NET" && !asked.starts_with("NCCL_NET_PLUGIN")) return value;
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
    // Once NCCL has chosen it, the other plugins are turned off, and no name can select them.
    const bool is_alone = answers.is_only_network || (progress().is_chosen && !answers.has_rdma);
    const bool insists = is_alone && select_by_settings().verdict != Verdict::off;
    return insists ? network_name() : nullptr;
  } catch (const std::exception&) {
    return value;
  }
}

bool is_expected_to_start() noexcept { return progress().expects_start; }

void note_load() noexcept {
  if (progress().has_two_entries && ++progress().loads == 2) name_of_network() = {"gradwire"};
}

void note_choice() noexcept { progress().is_chosen = true; }

const char* network_name() noexcept { return name_of_network().data(); }

}  // namespace gradwire::nccl
