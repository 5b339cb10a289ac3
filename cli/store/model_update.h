// Writes the weights of a version into the shards of a model folder that has everything else.
#pragma once

#include <string>

#include "formats/frame_file.h"
#include "io/outputs.h"

namespace gradwire::cli {

/// The shards are those of the output folder or, if that has no model, of the folder `from`, whose
/// other files are then copied too. Replaces all files that differ, or none. Throws
/// Error(invalid_argument) if there is no such model, or the version lacks one of its tensors.
void update_model(const FrameFile& frame, const std::string& from, const OutputFlags& flags);

}  // namespace gradwire::cli
