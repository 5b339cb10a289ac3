// Tells the front ends which methods have more to save than residuals. This header is not
// installed.
#pragma once

#include <string_view>

namespace gradwire::lossy {

/// Whether the method learns something about each tensor that it carries from step to step even
/// without error feedback, such as a warm start or sidco's threshold.
bool has_tensor_state(std::string_view spec);

}  // namespace gradwire::lossy
