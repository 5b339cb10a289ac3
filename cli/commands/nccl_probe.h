// Finds the network plugin for NCCL, and decides whether a job on this node should use it.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>

namespace gradwire::cli {

inline constexpr const char* kNcclPluginFile = "libnccl-net-gradwire.so";

/// Returns the value of an environment variable, or "" if it is not set.
std::string environment_value(const char* name);

/// Returns the path of this program, which is empty if the system does not tell it.
std::filesystem::path own_program();

/// Looks beside the program, as in a build folder, and in ../lib/gradwire. Throws Error if the
/// plugin is in neither place.
std::filesystem::path find_nccl_plugin();

enum class NcclChoice : std::uint8_t {
  use_plugin,
  force_plugin,    ///< the user has chosen TCP over whatever else the node has
  leave_to_ranks,  ///< the node has something better, unless the script turns that off
  keep_transport,
};

struct NcclProbe {
  NcclChoice choice = NcclChoice::keep_transport;
  bool has_environment_plugin = false;  ///< the job has its own use for NCCL_ENV_PLUGIN
  std::string replaced_plugins;         ///< NCCL_NET_PLUGIN as it would be without the command
  std::string reason;                   ///< why the plugin is not used
};

/// Loads the plugin in a child process, and asks it. Throws Error if it cannot be
/// loaded or refuses its settings.
NcclProbe probe_nccl_plugin(const std::filesystem::path& plugin, bool force);

}  // namespace gradwire::cli
