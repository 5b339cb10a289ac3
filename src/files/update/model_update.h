// Writes a version into a local checkpoint.
#pragma once

#include <optional>
#include <string>

#include "formats/frame_file.h"
#include "io/output_lock.h"
#include "io/outputs.h"

namespace gradwire::cli {

/// Whether the output file, or else `from`, has one of the version's tensors. Any other file is no
/// checkpoint of this model, and -f simply overwrites it.
bool is_checkpoint_file(const FrameFile& frame, const std::string& from, const std::string& output);

/// Returns a tensor of the output file that the version lacks, and that a loader would miss.
std::optional<std::string> lost_tensor(const FrameFile& frame, const std::string& output);

/// Writes the version's tensors into a .safetensors file, which keeps its metadata.
void update_file(const FrameFile& frame, const std::string& from, const OutputFlags& flags);

/// Writes the version's folder, or else its tensors into the shards of the output or of `from`.
/// Replaces all files that differ, or none. Takes the lock if it is not held, and releases it.
void update_folder(const FrameFile& frame, const std::string& from, const OutputFlags& flags,
                   OutputLock& lock);

}  // namespace gradwire::cli
