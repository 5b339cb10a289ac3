// The rule for using the plugin: it takes the place of NCCL's sockets, and of nothing else unless
// it is forced to. The command applies the rule before the job starts, and each rank applies it
// again, because a script may have changed the variables and the library path since then.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

namespace gradwire::nccl {

enum class Verdict : std::uint8_t {
  use,    ///< Another plugin that finds a device comes first.
  force,  ///< The user has chosen TCP over whatever else the node has.
  yield,  ///< The node has something better.
  off,    ///< The user has chosen something else, or NCCL may be encrypting.
};

struct Selection {
  Verdict verdict = Verdict::use;
  /// It says why the plugin is not used, or else names RDMA hardware that NCCL could not use.
  std::string message;
};

inline constexpr const char* kRefusal = "the NCCL plugin is not used: ";

constexpr bool uses_plugin(Verdict verdict) {
  return verdict == Verdict::use || verdict == Verdict::force;
}

/// Tells the rule an address in the NCCL that has loaded the plugin.
void note_nccl_code(const void* address) noexcept;

/// Inside a rank, NCCL itself tries the other plugins.
Selection select_in_rank(bool is_forced);
/// This tries them in child processes, so the process must have a single thread.
Selection select_before_job(bool is_forced);

/// Whether a value of NCCL_NET_PLUGIN or NCCL_ENV_PLUGIN is this plugin's name or path.
bool names_this_plugin(std::string_view value);
/// Returns NCCL_NET_PLUGIN as it would be without the command, which may be "" or "none".
std::string replaced_plugins();
/// Returns the plugins that NCCL would then try, separated by commas.
std::string other_plugins();

}  // namespace gradwire::nccl
