#include "gradwire/model_folder.h"

#include <algorithm>
#include <cctype>
#include <system_error>

#include <nlohmann/json.hpp>

#include "base/fail.h"
#include "gradwire/safetensors.h"
#include "store/model_config.h"
#include "store/system_calls.h"

namespace gradwire::versioning {
namespace {

namespace fs = std::filesystem;

/// Ignores the case of the path.
bool ends_with_any(std::string_view path, std::initializer_list<std::string_view> endings) {
  return std::ranges::any_of(endings, [&](std::string_view ending) {
    return path.size() >= ending.size() &&
           std::equal(ending.rbegin(), ending.rend(), path.rbegin(),
                      [](char lower, unsigned char c) { return lower == std::tolower(c); });
  });
}

bool is_file(const fs::path& path) try {
  const std::optional<struct stat> status = staging::status_of(path);
  return status && S_ISREG(status->st_mode);
} catch (const fs::filesystem_error& error) {
  fail(ErrorKind::io, "cannot read {}: {}", path.string(), error.code().message());
}

std::string text_in(const fs::path& path) try {
  return staging::read_text(path);
} catch (const fs::filesystem_error& error) {
  fail(ErrorKind::io, "cannot read {}: {}", path.string(), error.code().message());
}

void check_is_beside(const fs::path& listing, const std::string& name, std::string_view ending) {
  if (fs::path(name).filename() == name && ends_with_any(name, {ending})) return;
  fail(ErrorKind::unsupported, "{} names the weights '{}', which is no .safetensors file beside it",
       listing.string(), name);
}

LocalModel sharded_model(const fs::path& folder, const std::string& name) {
  LocalModel model{.folder = folder, .index = name, .shards = {}};
  const nlohmann::json index = nlohmann::json::parse(text_in(folder / name), nullptr, false);
  if (!index.contains("weight_map") || !index["weight_map"].is_object())
    fail(ErrorKind::corrupt, "{} is not a shard index", (folder / name).string());
  for (const auto& [tensor, shard] : index["weight_map"].items()) {
    const std::string file = shard.is_string() ? shard.get<std::string>() : "";
    check_is_beside(folder / name, file, ".safetensors");
    model.shards[file].push_back(tensor);
  }
  return model;
}

LocalModel single_file_model(const fs::path& folder, const std::string& name) {
  LocalModel model{.folder = folder, .index = "", .shards = {}};
  std::vector<std::string>& tensors = model.shards[name];
  if (const auto header = safetensors::read_header(folder / name)) {
    for (const safetensors::Entry& entry : header->entries) tensors.push_back(entry.name);
  }
  return model;
}

/// Python writes NaN and Infinity, which JSON lacks. Outside of strings they become 0.
std::string with_finite_numbers(std::string_view text) {
  std::string result;
  bool is_in_string = false;
  for (std::size_t at = 0; at < text.size(); ++at) {
    const std::string_view rest = text.substr(at);
    if (!is_in_string && (rest.starts_with("NaN") || rest.starts_with("Infinity"))) {
      result += '0';
      at += rest.front() == 'N' ? 2 : 7;
      continue;
    }
    if (rest.front() == '"') is_in_string = !is_in_string;
    result += rest.substr(0, rest.front() == '\\' ? 2 : 1);
    if (rest.front() == '\\') ++at;
  }
  return result;
}

bool is_adapter(const LocalModel& model) {
  return !model.shards.empty() && model.shards.begin()->first.starts_with("adapter_model");
}

}  // namespace

bool has_tensor_extension(std::string_view path) {
  return ends_with_any(path,
                       {".safetensors", ".npy", ".npz", ".pt", ".pth", ".bin", ".ckpt", ".distcp"});
}

bool is_unparsed_model(std::string_view path) {
  return ends_with_any(path, {".gguf", ".h5", ".keras", ".msgpack", ".ot", ".tflite"}) ||
         ends_with_any(path, {".onnx", ".onnx_data", ".onnx.data"});
}

bool is_shard_index(const fs::path& path) {
  const std::string name = path.filename();
  return name == ".metadata" || ends_with_any(name, {".index.json"}) ||
         (name.find(".index.") != std::string::npos && name.ends_with(".json"));
}

bool LocalModel::is_other_weights(const fs::path& relative) const {
  if (relative == index || shards.contains(relative)) return false;
  return has_tensor_extension(relative.native()) || is_unparsed_model(relative.native()) ||
         is_shard_index(relative) || (relative == "adapter_config.json" && !is_adapter(*this));
}

std::optional<fs::path> LocalModel::adapter_in(const fs::path& output) const {
  if (is_adapter(*this) || !is_file(output / "adapter_config.json")) return std::nullopt;
  for (const char* const name : {"adapter_model.safetensors", "adapter_model.bin"}) {
    if (is_file(output / name)) return output / name;
  }
  return std::nullopt;
}

std::vector<fs::path> LocalModel::other_safetensors_in(const fs::path& output) const {
  std::vector<fs::path> found;
  if (!fs::is_directory(output)) return found;
  for (const fs::path& path : fs::directory_iterator(output)) {
    const std::string name = path.filename();
    if (ends_with_any(name, {".safetensors"}) && !name.starts_with('.') && !shards.contains(name))
      found.push_back(path);
  }
  std::ranges::sort(found);
  return found;
}

std::string configured_weights(std::string_view config, const fs::path& path) {
  constexpr const char* kKey = "transformers_weights";
  if (config.find(kKey) == std::string_view::npos) return "";
  const auto parsed = nlohmann::json::parse(with_finite_numbers(config), nullptr, false);
  if (parsed.is_discarded())
    fail(ErrorKind::corrupt, "{} is no valid JSON, so its {} cannot be read", path.string(), kKey);
  const auto name = parsed.find(kKey);
  return name != parsed.end() && name->is_string() ? name->get<std::string>() : "";
}

std::optional<LocalModel> find_local_model(const fs::path& folder) {
  if (folder.empty()) return std::nullopt;
  const fs::path config = folder / "config.json";
  if (const std::string name = configured_weights(is_file(config) ? text_in(config) : "", config);
      is_file(folder / name) && !name.empty()) {
    const bool is_index = is_shard_index(name);
    check_is_beside(config, name, is_index ? ".safetensors.index.json" : ".safetensors");
    return is_index ? sharded_model(folder, name) : single_file_model(folder, name);
  }
  for (const std::string stem : {"model", "diffusion_pytorch_model", "adapter_model"}) {
    const std::string name = stem + ".safetensors";
    if (is_file(folder / name)) return single_file_model(folder, name);
    if (is_file(folder / (name + ".index.json")))
      return sharded_model(folder, name + ".index.json");
  }
  return std::nullopt;
}

}  // namespace gradwire::versioning
