// What the output of an input is called, and where it goes.
#pragma once

#include <filesystem>
#include <string>

#include "files/io/output_file.h"
#include "gradwire/frame.h"
#include "io/paths.h"

namespace gradwire::cli {

struct OutputFlags {
  std::string output;
  bool force = false;
  bool keep = false;
  bool remove = false;
  bool quiet = false;
};

enum class OutputKind { compressed, restored };

/// "model.safetensors.gw"; "stdin.gw" for stdin.
std::string compressed_name(const InputFile& input);

/// Removes .gw, and adds the extension of the source's kind if the name has lost it.
std::string restored_name(const InputFile& input, SourceKind kind);

/// Places the output called `name` beside its input, or where `output`, the value of -o, says.
Destination destination_of(const InputFile& input, const std::string& name,
                           const std::string& output, bool is_folder);

/// The directory entry that a path names, with links in its folders resolved.
std::string canonical_entry(const std::filesystem::path& path, bool follows_link);

}  // namespace gradwire::cli
