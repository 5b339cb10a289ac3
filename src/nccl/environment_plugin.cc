#include "nccl/environment_plugin.h"

#include <atomic>

#include "base/environment.h"
#include "gradwire/error.h"
#include "nccl/report.h"
#include "nccl/selection.h"

namespace gradwire::nccl {
namespace {

struct Answers {
  Verdict verdict = Verdict::off;
  std::string plugins;
};

std::atomic<bool>& expects_start() {
  static std::atomic<bool> value = false;
  return value;
}

Answers decide_answers() {
  Selection selection;
  try {
    selection = select_in_rank(read_settings(NcclSockets(), 1).is_forced);
  } catch (const Error& error) {
    selection = {.verdict = Verdict::off, .message = error.what()};
  }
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
  return {
      .verdict = selection.verdict,
      .plugins = others + (others.empty() ? "gradwire" : ",gradwire"),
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
    return network == "gradwire" || (network == "socket" && is_used) ? nullptr : value;
  } catch (const std::exception&) {
    return value;
  }
}

bool is_expected_to_start() noexcept { return expects_start(); }

// Older releases take the first network whose name matches NCCL_NET in any letter case, and a
// plugin comes before their own sockets.
const char* network_name() noexcept {
  const bool replaces_sockets = names_this_plugin(environment_variable("NCCL_ENV_PLUGIN")) &&
                                setting_value("NCCL_NET") == "socket";
  return replaces_sockets ? "socket" : "gradwire";
}

}  // namespace gradwire::nccl
