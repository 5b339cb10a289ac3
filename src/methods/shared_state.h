// The part of a tensor's state that must be equal on all ranks that code it: the method's own
// state, such as a warm start, and the momentum of the mean. This header is not installed.
#pragma once

#include "gradwire/lossy.h"

namespace gradwire::lossy {

/// Hashes it as it was when the last step ended. The state of a new run gives 0, and so does a
/// tensor that has no coder yet.
std::uint64_t hash_shared_state(LossyState& state, std::string_view name);

/// Gives it the value that it has in a new run, between steps. The residuals stay.
void reset_shared_state(LossyState& state, std::string_view name);

}  // namespace gradwire::lossy
