// What the names of a model's files mean to the programs that load it.
#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

namespace gradwire::cli {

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

/// Returns a file that the folders of `outputs` would still hold once those are written, and that a
/// loader takes instead of them or together with them.
std::optional<std::filesystem::path> find_stale_weights(
    const std::vector<std::filesystem::path>& outputs);
/// Throws Error(io) if there is such a file.
void check_no_stale_weights(const std::vector<std::filesystem::path>& outputs);

}  // namespace gradwire::cli
