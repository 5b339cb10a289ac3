// Finds out whether NCCL would use another network plugin on this node. The images of NVIDIA and
// Amazon include one that finds no device on plain Ethernet.
#pragma once

#include <cstdint>
#include <string>

namespace gradwire::nccl {

enum class PluginState : std::uint8_t {
  idle,  ///< It is not installed, fails to start or has no device, so NCCL passes over it.
  active,
  unknown,  ///< It lacks a library, crashes or hangs here, but may work in the job.
};

/// Takes an entry of NCCL_NET_PLUGIN, and starts that plugin in a child process.
PluginState try_plugin(const std::string& name);
/// Whether NCCL would find a library for that entry. It is loaded here, but not started.
bool is_installed(const std::string& name);

}  // namespace gradwire::nccl
