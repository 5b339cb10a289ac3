// For the bindings, whose plain all-reduces replace a policy's buckets. It is not installed.
#pragma once

#include "gradwire/lossy.h"

namespace gradwire::lossy {

/// Whether a NaN or an infinity fails a step under the model's spec, as it does without nan=pass.
bool refuses_non_finite(const LossyState& state);

}  // namespace gradwire::lossy
