// What the names of a model's files mean to the programs that load it.
#pragma once

#include <array>
#include <filesystem>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "store/model_config.h"

namespace gradwire::files {

using versioning::configured_weights;

/// In the order in which `from_pretrained` of Transformers, then of Diffusers, looks for them.
inline constexpr std::array kLoaderNames = {
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
    "diffusion_pytorch_model.safetensors.index.json",
    "diffusion_pytorch_model.safetensors",
    "diffusion_pytorch_model.bin.index.json",
    "diffusion_pytorch_model.bin",
};

/// model.safetensors, model-00001-of-00004.safetensors or model.safetensors.index.json; also with
/// .bin in place of .safetensors, and with .gw at the end.
struct WeightName {
  enum class Kind { single, shard, index };

  Kind kind = Kind::single;
  std::string stem;       ///< "model"
  std::string extension;  ///< ".safetensors" or ".bin", as it is spelled
  int number = 0;         ///< of a shard
  int count = 0;
  bool is_compressed = false;
};

std::optional<WeightName> parse_weight_name(const std::filesystem::path& path);

/// Whether it is the state of random number generators, as Trainer and Accelerate name it.
bool is_random_state(const std::filesystem::path& path);

std::filesystem::path without_gw(std::filesystem::path path);

struct StaleFile {
  std::filesystem::path path;
  /// It belongs to another layout of a model that is written, as shards do to a single file.
  bool is_other_layout = false;
};

/// Returns the files that the folders of `outputs` would still hold once those are written, and
/// that a loader takes instead of them or together with them.
std::vector<StaleFile> find_stale_weights(const std::vector<std::filesystem::path>& outputs);
/// The message that refuses such a file.
std::string stale_weights_text(const std::filesystem::path& path);

/// The paths are relative to a model folder.
using PathSet = std::set<std::filesystem::path>;

/// Returns the names of all files that are loaded together with one of `files`, as parts of the
/// same configuration or tokenizer. One of another origin would override or extend that.
PathSet companions_of(const PathSet& files);

/// Whether a name from companions_of() stands for the file.
bool is_among(const std::filesystem::path& file, const PathSet& companions);

/// Returns the files of the folder that those names stand for. Throws filesystem_error.
PathSet present_in(const std::filesystem::path& folder, const PathSet& companions);

}  // namespace gradwire::files
