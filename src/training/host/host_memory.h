// Tells a GPU's memory from the host's, before the host would crash on it.
#pragma once

#include <string_view>

namespace gradwire::training::host {

/// Managed and pinned memory count as the host's. It loads no driver that the program has not.
bool is_on_device(const void* data);
/// Throws invalid_argument if it is.
void check_on_host(std::string_view name, const void* data);

}  // namespace gradwire::training::host
