// The folders of save_checkpoint in C++, as inputs.
#pragma once

#include "io/input_bytes.h"
#include "io/paths.h"
#include "store/run_reader.h"

namespace gradwire::cli {

/// Tells whether it is a file of a save, other than weights, which may have been copied out alone.
bool shows_checkpoint(const std::filesystem::path& file);

/// Returns the archive of the weights, if the folder has a checkpoint. It reports warnings.
std::optional<std::filesystem::path> find_trained_model(const std::string& folder);

/// Opens a file, or the weights that its checkpoint's folder has now.
InputBytes open_input(const InputFile& file);

/// Like for_each_file, but with both archives of each checkpoint, which `inspect` gets first.
int for_each_archive(const InputSet& inputs,
                     const std::function<void(const InputFile&, const InputBytes&)>& work,
                     const std::function<void(runs::Checkpoint&)>& inspect = {});

}  // namespace gradwire::cli
