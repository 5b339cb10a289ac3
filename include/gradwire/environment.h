// gradwire's environment variables.
#pragma once

#include <string>
#include <vector>

namespace gradwire {

/// Whether GRADWIRE_DISABLE is set, and not to 0, false, off, no or auto in any letter case.
bool is_disabled();

/// Returns a warning for each GRADWIRE_* variable that nothing reads. It names the nearest one.
std::vector<std::string> environment_warnings();

}  // namespace gradwire
