// Writes what a compressed file restores to.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "files/formats/frame_file.h"
#include "formats/source.h"
#include "io/outputs.h"

namespace gradwire::cli {

/// "FILE: 1,234 bytes", unless quiet or stdout.
void print_written(const std::string& path, std::uint64_t bytes, bool is_quiet);

/// The header that makes a .npy or .safetensors file of one tensor, if the path has that extension.
/// Throws Error(invalid_argument) if the extension is that of another format.
Bytes header_for(const std::string& path, TensorInfo tensor);

/// Writes the source file; of a folder, the main file. A raw tensor gets the header that the path
/// asks for. Prints path and size unless quiet. `label` is the path of the archive. Throws
/// Error(invalid_argument) if the user named the output like a format that it does not have.
/// `check`, if set, gets the finished content, and throws to prevent its commit.
void write_restored(const FrameFile& frame, const Destination& destination,
                    const std::string& label, bool is_quiet,
                    const std::function<void(ByteSpan)>& check = {});

/// Appends the source file to what `output` holds.
void append_restored(const FrameFile& frame, OutputFile& output, const std::string& label);

/// Whether the frame holds the same entries as this source. A delta needs no reference for that.
bool restores_to(const FrameFile& frame, const Source& source);

}  // namespace gradwire::cli
