// From 2.28.7 on, NCCL reads its variables through an environment plugin. This one applies the rule
// of selection.h to the variables as the job's script has left them, and answers accordingly.
#pragma once

namespace gradwire::nccl {

/// Returns the value that NCCL should see, or null. It stays valid like one from getenv().
const char* value_for_nccl(const char* name) noexcept;

/// Whether NCCL was told to try the network plugin, after the command had selected it too.
bool is_expected_to_start() noexcept;

/// Returns the name of the network, which is needed when the library is loaded. Its text may change
/// until NCCL has asked for its plugins.
const char* network_name() noexcept;

/// NCCL is loading the plugin for an entry of its list.
void note_load() noexcept;
/// NCCL has given a communicator to the plugin.
void note_choice() noexcept;

}  // namespace gradwire::nccl
