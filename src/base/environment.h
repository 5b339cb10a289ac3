// Reading environment variables.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace gradwire {

/// Returns the value of an environment variable, or "" if it is not set. GRADWIRE_NCCL_X defaults
/// to NCCL_GRADWIRE_X, because some launchers pass only NCCL's variables to remote ranks.
std::string environment_variable(const char* name);

/// Returns that value in lower case and without spaces, and "" in place of "auto".
std::string setting_value(const char* name);

/// Reads such a value as 1, true, on or yes, or as their opposites.
std::optional<bool> parse_switch(std::string_view value);

/// Whether GRADWIRE_DISABLE is set, and not to 0, false, off, no or auto in any letter case.
bool is_disabled();

/// Returns a warning for each GRADWIRE_* variable that nothing reads. It names the nearest one.
std::vector<std::string> environment_warnings();

}  // namespace gradwire
