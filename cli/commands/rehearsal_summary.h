// What a rehearsal tells the user.
#pragma once

#include <string>

#include "commands/rehearsal_records.h"

namespace gradwire::cli {

/// Returns whole lines. `need_for_two_nodes` is what the command's environment lacks for them, or
/// is empty.
std::string summarize_rehearsal(const Rehearsal& rehearsal, bool has_job_failed,
                                const std::string& need_for_two_nodes);

}  // namespace gradwire::cli
