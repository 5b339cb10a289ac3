// The files besides the weights that Transformers reads from a model folder. All paths but those
// of folders are relative to the model's folder.
#pragma once

#include <filesystem>
#include <set>

namespace gradwire::files {

using PathSet = std::set<std::filesystem::path>;

/// Returns the names of all files that are loaded together with one of `files`, as parts of the
/// same configuration or tokenizer. One of another origin would override or extend that.
PathSet companions_of(const PathSet& files);

/// Whether a name from companions_of() stands for the file.
bool is_among(const std::filesystem::path& file, const PathSet& companions);

/// Returns the files of the folder that those names stand for. Throws filesystem_error.
PathSet present_in(const std::filesystem::path& folder, const PathSet& companions);

}  // namespace gradwire::files
