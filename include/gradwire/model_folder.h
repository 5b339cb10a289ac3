// What the files of a local model folder mean to the programs that load it.
#pragma once

#include <filesystem>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace gradwire::versioning {

/// Whether the name is that of a format whose tensors the command can list, such as .pt.
bool has_tensor_extension(std::string_view path);
/// Whether the name is that of a model format that is compressed as plain bytes, such as .gguf.
bool is_unparsed_model(std::string_view path);
/// Whether the name is that of a file that lists the shards of a checkpoint.
bool is_shard_index(const std::filesystem::path& path);

/// A model in .safetensors files.
struct LocalModel {
  std::filesystem::path folder;
  std::string index;  ///< its file name, if there is one
  /// By file name, the tensors that the index lists. Without an index they come from the file's
  /// header, and there are none if that is damaged.
  std::map<std::string, std::vector<std::string>> shards;

  /// Whether a file of the model's folder, given relative to it, holds or describes other weights.
  /// In an updated copy of the folder, they may be those of an old version.
  bool is_other_weights(const std::filesystem::path& relative) const;
  /// A PEFT adapter in `output` that Transformers would add to this model's new weights, which may
  /// include it already.
  std::optional<std::filesystem::path> adapter_in(const std::filesystem::path& output) const;
  /// The .safetensors files of `output` that are no shards of this model. Some servers load
  /// another file than Transformers does, such as consolidated.safetensors.
  std::vector<std::filesystem::path> other_safetensors_in(
      const std::filesystem::path& output) const;
};

/// The first model in the folder that a loader would take. Throws Error if its index or the
/// configuration cannot be read, or names weights other than .safetensors files beside it.
std::optional<LocalModel> find_local_model(const std::filesystem::path& folder);

}  // namespace gradwire::versioning
