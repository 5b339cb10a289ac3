// Keeps state from forked data loaders, for the Python bindings. It is not installed.
#pragma once

#include "gradwire/gossip.h"
#include "gradwire/lossy.h"

namespace gradwire::forks {

/// These do what StateMemory::keep_from_children describes, for the state's whole life.
void keep_residuals_from_children(LossyState& state);
void keep_estimates_from_children(Gossip& gossip);

/// Frees that state. A data loader's worker calls this right after the fork.
void release_in_child();

}  // namespace gradwire::forks
