// Writes the weights of a version into a local checkpoint that has everything else.
#pragma once

#include <string>

#include "formats/frame_file.h"
#include "io/outputs.h"

namespace gradwire::cli {

/// Whether the output file, or else `from`, has one of the version's tensors. Any other file is no
/// checkpoint of this model, and -f simply overwrites it.
bool is_checkpoint_file(const FrameFile& frame, const std::string& from, const std::string& output);

/// Warns if restoring the version over this file removes one of its tensors.
void warn_of_lost_tensors(const FrameFile& frame, const std::string& output);

/// Carries out the plan of versioning::Checkpoint. Replaces all files that differ, or none.
void update_model(const FrameFile& frame, const std::string& from, const OutputFlags& flags);

}  // namespace gradwire::cli
