// Finds the tensors in zip files: torch.save, distributed checkpoints and numpy.savez.
#pragma once

#include <functional>
#include <map>
#include <string>
#include <vector>

#include "files/io/output_file.h"
#include "formats/source.h"
#include "formats/zip_members.h"

namespace gradwire::cli {

/// The stored and deflated members of a zip file, by name.
using ZipMembers = std::map<std::string, ZipMember, std::less<>>;

/// Takes one zip file or several concatenated ones.
Contents zip_contents(ByteSpan bytes, Parser parser);

/// If the output is such a file, updates the CRC-32 of its stored members after lossy compression.
void update_zip_checksums(OutputFile& output);

}  // namespace gradwire::cli
