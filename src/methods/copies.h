// Tensor parallelism keeps copies of the parameters that it does not split, and each copy is
// averaged among its own replicas, beside other tensors. They stay equal only if their means depend
// on nothing but their own gradients. Where a method cannot promise that, they are sent losslessly.
// It is for the bindings, and not installed.
#pragma once

#include "gradwire/lossy.h"

namespace gradwire::lossy {

/// Names the copies. `has_same_layout`: the tensors beside each copy have the same shapes. Call it
/// alike on all ranks. Saved states keep their form, and a loaded residual is delivered at once.
void keep_copies_equal(LossyState& state, const std::vector<std::string>& names,
                       bool has_same_layout);

/// Whether a tensor is a copy whose mean would depend on other tensors.
bool would_drift(const LossyState& state, std::string_view name);

}  // namespace gradwire::lossy
