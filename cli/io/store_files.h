// Recognizes the files of a version store among the inputs and outputs of other commands.
#pragma once

#include <filesystem>

#include "files/io/output_file.h"
#include "library.h"

namespace gradwire::cli {

/// Whether the path is the manifest of a store, or an existing page, anchor or delta beside it. A
/// link from elsewhere to such a file is none.
bool is_store_file(const std::filesystem::path& path);

/// Whether writing there would replace such a file.
bool is_store_file(const Destination& destination);

/// Throws Error(invalid_argument) if so.
void refuse_store_file(const Destination& destination);

}  // namespace gradwire::cli
