// The list of a compressed folder's files, by which a lost one is noticed.
#pragma once

#include <filesystem>
#include <string>

#include "files/io/output_batch.h"
#include "io/paths.h"
#include "library.h"

namespace gradwire::cli {

bool is_file_list(const InputFile& file);

/// The list for `folder` once the inputs are compressed into it. Files of earlier commands stay
/// listed if they are still there. Empty if the folder gets no list.
std::string file_list(const InputSet& inputs, const std::filesystem::path& folder);

void write_file_list(const std::string& list, const InputSet& inputs, OutputFolder& folder,
                     OutputBatch* batch);

/// Throws Error(truncated) if a listed file is missing.
void check_file_list(const std::filesystem::path& path);

}  // namespace gradwire::cli
