// What a rehearsal tells the user.
#pragma once

#include <string>

#include "commands/rehearsal_records.h"

namespace gradwire::cli {

/// Returns whole lines. `inherited_rank` names the variable by which the command itself is one of
/// several ranks, or is empty.
std::string summarize_rehearsal(const Rehearsal& rehearsal, bool has_job_failed,
                                const std::string& inherited_rank);

}  // namespace gradwire::cli
