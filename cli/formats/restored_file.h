// Writes what a compressed file restores to.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "formats/frame_file.h"
#include "io/outputs.h"

namespace gradwire::cli {

/// "FILE: 1,234 bytes", unless quiet or stdout.
void print_written(const OutputFile& output, bool is_quiet);

/// The header that makes a .npy or .safetensors file of one tensor, if the path has that extension.
Bytes header_for(const std::string& path, TensorInfo tensor);

/// Writes the source file; of a folder, the main file. A frame of one tensor gets the header that
/// the path asks for. Prints path and size unless quiet. `label` is for the progress bar.
void write_restored(const FrameFile& frame, const Destination& destination,
                    const std::string& label, bool is_quiet);

bool holds_folder(const FrameFile& frame);
/// Writes every file of the archive of a folder into the folder that -o names, or none.
void write_restored_folder(const FrameFile& frame, const OutputFlags& flags);

}  // namespace gradwire::cli
