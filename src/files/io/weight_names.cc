#include "files/io/weight_names.h"

#include <algorithm>
#include <map>
#include <set>
#include <string_view>

#include "files/io/text.h"
#include "store/system_calls.h"

namespace gradwire::files {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kShardPattern = "-00000-of-00000";

/// The last is a folder, in which each .jinja file is a chat template.
constexpr std::array kTokenizerSettings = {
    "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json",
    "chat_template.jinja",   "chat_template.json",      "additional_chat_templates",
};

/// Tokenizer classes choose among these by which of them exist.
constexpr std::array kVocabularies = {
    "tokenizer.json", "tokenizer.model", "tekken.json",         "tiktoken.model",
    "vocab.json",     "vocab.txt",       "merges.txt",          "bpe.codes",
    "spiece.model",   "spm.model",       "sentencepiece.model", "sentencepiece.bpe.model",
};

bool ends_like_shard(std::string_view stem) {
  const auto matches = [](char wanted, char c) {
    return wanted == '0' ? c >= '0' && c <= '9' : c == wanted;
  };
  return stem.size() >= kShardPattern.size() &&
         std::equal(kShardPattern.rbegin(), kShardPattern.rend(), stem.rbegin(), matches);
}

bool is_pickle(const WeightName& name) { return has_extension(name.extension, ".bin"); }

/// The names with the same key are alternative forms of one model.
std::string model_key(const WeightName& name) {
  return (name.stem == "pytorch_model" ? "model" : name.stem) + (name.is_compressed ? ".gw" : "");
}

/// Loaders prefer safetensors to pickles and a single file to an index. Without an index, some take
/// every shard that they find.
bool is_shadowed_by(const std::vector<WeightName>& written, const WeightName& old) {
  using Kind = WeightName::Kind;
  if (is_pickle(old) && !std::ranges::all_of(written, is_pickle)) return false;
  return std::ranges::none_of(written, [&](const WeightName& name) {
    if (old.kind == Kind::single || is_pickle(name) != is_pickle(old)) return false;
    if (old.kind == Kind::index) return name.kind == Kind::shard;
    return name.kind == Kind::index || (name.kind == Kind::shard && name.count == old.count);
  });
}

/// With PEFT installed, Transformers adds the adapter of a folder to the model in the same folder.
bool is_combined_with(const std::string& written_key, const WeightName& old, const fs::path& path) {
  const std::string gw = old.is_compressed ? ".gw" : "";
  const bool has_adapter = fs::exists(path.parent_path() / ("adapter_config.json" + gw));
  return (written_key == "model" + gw && old.stem == "adapter_model" && has_adapter) ||
         (written_key == "adapter_model" + gw && model_key(old) == "model" + gw);
}

}  // namespace

bool is_random_state(const fs::path& path) {
  const std::string name = path.filename();
  return name.starts_with("rng_state") || name.starts_with("random_states");
}

fs::path without_gw(fs::path path) {
  return has_extension(path.native(), ".gw") ? path.replace_extension() : path;
}

std::optional<WeightName> parse_weight_name(const fs::path& path) {
  WeightName name;
  name.is_compressed = has_extension(path.native(), ".gw");
  fs::path rest = without_gw(path.filename());
  if (has_extension(rest.native(), ".index.json")) {
    name.kind = WeightName::Kind::index;
    rest = rest.stem().stem();
  }
  name.stem = rest.stem();
  name.extension = rest.extension();
  if (!has_extension(name.extension, ".safetensors") && !is_pickle(name)) return std::nullopt;
  if (name.kind == WeightName::Kind::single && ends_like_shard(name.stem)) {
    const std::size_t start = name.stem.size() - kShardPattern.size();
    name.kind = WeightName::Kind::shard;
    name.number = std::stoi(name.stem.substr(start + 1));
    name.count = std::stoi(name.stem.substr(name.stem.rfind('-') + 1));
    name.stem.resize(start);
  }
  return name;
}

std::vector<StaleFile> find_stale_weights(const std::vector<fs::path>& outputs) {
  struct Written {
    std::set<std::string> files;
    std::map<std::string, std::vector<WeightName>> models;
  };
  std::map<std::string, Written> folders;
  for (const fs::path& path : outputs) {
    const std::optional<WeightName> name = parse_weight_name(path);
    if (!name) continue;
    Written& written = folders[path.has_parent_path() ? path.parent_path() : "."];
    written.files.insert(path.filename());
    written.models[model_key(*name)].push_back(*name);
  }
  std::vector<StaleFile> stale;
  for (const auto& [folder, written] : folders) {
    std::error_code error;
    const fs::directory_iterator listing(folder, error);
    // The folder may not exist yet, or be one that can only be written.
    if (error && error.value() != ENOENT && error.value() != ENOTDIR && error.value() != EACCES)
      throw fs::filesystem_error("cannot list", folder, error);
    for (const fs::path& path : listing) {
      const std::optional<WeightName> old = parse_weight_name(path);
      if (!old || written.files.contains(path.filename())) continue;
      const auto model = written.models.find(model_key(*old));
      const auto is_combined = [&](const auto& entry) {
        return is_combined_with(entry.first, *old, path);
      };
      if (model == written.models.end() ? std::ranges::none_of(written.models, is_combined)
                                        : !is_shadowed_by(model->second, *old))
        continue;
      const std::string key = model_key(*old);
      const bool is_model =
          key == "model" || key == "diffusion_pytorch_model" || key == "adapter_model";
      stale.push_back({.path = path, .is_other_layout = is_model && model != written.models.end()});
    }
  }
  std::ranges::sort(stale, {}, &StaleFile::path);
  return stale;
}

std::string stale_weights_text(const fs::path& path) {
  return path.string() +
         " belongs to another version, and would be loaded with or instead of the new weights; "
         "remove it, or choose another output";
}

PathSet companions_of(const PathSet& files) {
  PathSet companions;
  for (const fs::path& file : files) {
    const std::string name = file.filename();
    const auto add = [&](const char* other) { companions.insert(file.parent_path() / other); };
    // Without a file of their own, the defaults for generation follow from config.json.
    if (name == "config.json")
      std::ranges::for_each(std::array{"config.json", "generation_config.json"}, add);
    const bool is_vocabulary = std::ranges::count(kVocabularies, name) > 0;
    if (is_vocabulary) std::ranges::for_each(kVocabularies, add);
    // Settings that come without a vocabulary still need the one that is there.
    if (is_vocabulary || name == "tokenizer_config.json")
      std::ranges::for_each(kTokenizerSettings, add);
  }
  return companions;
}

bool is_among(const fs::path& file, const PathSet& companions) {
  return companions.contains(file) ||
         (file.extension() == ".jinja" && companions.contains(file.parent_path()));
}

PathSet present_in(const fs::path& folder, const PathSet& companions) {
  PathSet found;
  for (const fs::path& name : companions) {
    const std::optional<struct stat> status = staging::status_of(folder / name);
    if (status && !S_ISDIR(status->st_mode)) found.insert(name);
    if (!status || !S_ISDIR(status->st_mode)) continue;
    for (const fs::path& path : fs::directory_iterator(folder / name)) {
      if (is_among(name / path.filename(), companions)) found.insert(name / path.filename());
    }
  }
  return found;
}

}  // namespace gradwire::files
