// Writes the weights of a version into a local checkpoint that has everything else.
#pragma once

#include <optional>
#include <string>

#include "formats/frame_file.h"
#include "io/outputs.h"

namespace gradwire::cli {

/// Whether the output file, or else `from`, has one of the version's tensors. Any other file is no
/// checkpoint of this model, and -f simply overwrites it.
bool is_checkpoint_file(const FrameFile& frame, const std::string& from, const std::string& output);

/// Returns a tensor of the output file that the version lacks.
std::optional<std::string> lost_tensor(const FrameFile& frame, const std::string& output);

/// Carries out the plan of versioning::Checkpoint. Replaces all files that differ, or none.
void update_model(const FrameFile& frame, const std::string& from, const OutputFlags& flags);

}  // namespace gradwire::cli
