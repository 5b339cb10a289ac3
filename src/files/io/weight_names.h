// Finds old weights that a loader would take, and shares the table of names with the command.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "files/io/listener.h"
#include "store/model_config.h"
#include "store/model_names.h"

namespace gradwire::files {

using versioning::configured_weights;
using versioning::FileKind, versioning::ModelForm, versioning::WeightName;
using versioning::kind_of, versioning::name_of, versioning::names_of;
using versioning::model_folder_of, versioning::model_form_of;
using versioning::parse_weight_name, versioning::without_gw;

struct StaleFile {
  std::filesystem::path path;
  /// It belongs to another layout of a model that is written, as shards do to a single file.
  bool is_other_layout = false;
};

/// Returns the files that the folders of `outputs` would still hold once those are written, and
/// that a loader takes instead of them or together with them.
std::vector<StaleFile> find_stale_weights(const std::vector<std::filesystem::path>& outputs);
/// Returns the files in the folders of `outputs` that belong to other variants of the models among
/// them, such as model.fp16.safetensors. `tensors` are the names of the new weights.
std::vector<std::filesystem::path> find_other_variants(
    const std::vector<std::filesystem::path>& outputs, const std::vector<std::string>& tensors);
/// The message that refuses such a file.
std::string stale_weights_text(const std::filesystem::path& path, bool advises_removal = true);

/// Names the other copies of the models among `written`, which are relative to `folder`.
void warn_of_other_copies(const std::filesystem::path& folder,
                          const std::vector<std::filesystem::path>& written,
                          const Listener& listener);
/// Does the same for a single file.
void warn_of_other_copies(const std::filesystem::path& file, const Listener& listener);

}  // namespace gradwire::files
