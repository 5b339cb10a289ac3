// The format that a file's name promises, and the one that its content has.
#pragma once

#include <string>
#include <string_view>

#include "io/mapping.h"

namespace gradwire::cli {

enum class FileFormat { unknown, safetensors, npy, npz, torch };

/// Unknown for .bin and other extensions that programs use for anything.
FileFormat format_by_name(const std::string& path);

/// Goes by the first bytes. Any zip file that does not start with an array counts as torch.save's.
FileFormat format_by_content(ByteSpan start);

/// Such as "a .safetensors file".
std::string_view format_text(FileFormat format);

}  // namespace gradwire::cli
