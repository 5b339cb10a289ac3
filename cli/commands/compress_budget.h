// gradwire compress --budget and --max-error: one plan for the tensors of all inputs.
#pragma once

#include "commands/commands.h"

namespace gradwire::cli {

/// Returns the exit code.
int compress_to_budget(const CompressFlags& flags, const CompressOptions& options,
                       const InputSet& inputs);

}  // namespace gradwire::cli
