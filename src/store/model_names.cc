#include "store/model_names.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <fnmatch.h>
#include <span>

#include "base/never_destroyed.h"
#include "gradwire/checkpoint.h"
#include "gradwire/model_folder.h"

namespace gradwire::versioning {
namespace {

namespace fs = std::filesystem;

struct KnownNames {
  FileKind kind;
  std::string_view patterns;  ///< They are those of a shell, separated by spaces.
};

/// The first match counts. tests/integrations/test_library_file_names.py compares this table with
/// the names that the installed Transformers and PEFT define.
// NOLINTBEGIN(modernize-use-designated-initializers): The rows of a table need no field names.
constexpr KnownNames kKnownNames[] = {
    {
        FileKind::model,
        "model.safetensors model.safetensors.index.json "
        "pytorch_model.bin pytorch_model.bin.index.json "
        "diffusion_pytorch_model.safetensors.index.json diffusion_pytorch_model.safetensors "
        "diffusion_pytorch_model.bin.index.json diffusion_pytorch_model.bin",
    },
    {
        FileKind::adapter,
        "adapter_model.safetensors adapter_model.bin adapter_model.safetensors.index.json",
    },
    {FileKind::modules, "modules.json"},
    {FileKind::model_config, "config.json"},
    {FileKind::generation_config, "generation_config.json"},
    {FileKind::adapter_config, "adapter_config.json"},
    {FileKind::pipeline_config, "model_index.json scheduler_config.json"},
    {FileKind::whole_tokenizer, "tokenizer.json"},
    {FileKind::mistral_tokenizer, "tekken.json"},
    {FileKind::generic_vocabulary, "tokenizer.model tokenizer.model.v[0-9]* tiktoken.model"},
    {
        FileKind::vocabulary,
        "vocab.json vocab.txt merges.txt bpe.codes spiece.model spm.model spm_char.model "
        "sentencepiece.model sentencepiece.bpe.model source.spm target.spm vocab-src.json "
        "vocab-tgt.json prophetnet.tokenizer byte_maps.json",
    },
    {
        FileKind::vocabulary_table,
        "dict.txt emoji.json entity_vocab.json normalizer.json target_vocab.json "
        "word_pronunciation.json word_shape.json",
    },
    {FileKind::tokenizer_config, "tokenizer_config.json"},
    {FileKind::special_tokens, "special_tokens_map.json"},
    {FileKind::added_tokens, "added_tokens.json"},
    {FileKind::chat_template, "chat_template.jinja"},
    {FileKind::template_folder, "additional_chat_templates"},
    {FileKind::processor_template, "chat_template.json"},
    {FileKind::processor, "processor_config.json"},
    {FileKind::preprocessor, "preprocessor_config.json"},
    {FileKind::video_preprocessor, "video_preprocessor_config.json"},
    {FileKind::audio_tokenizer, "audio_tokenizer_config.json"},
    {FileKind::random_state, "rng_state* random_states*"},
    // These are training state and logs.
    {
        FileKind::unloaded,
        "checkpoint-* global_step* optimizer.pt optimizer.bin scheduler.pt scheduler.bin scaler.pt "
        "training_args.bin trainer_state.json *_results.json events.out.tfevents.* *.log",
    },
    // These are documents.
    {
        FileKind::unloaded,
        "README* LICEN[CS]E* Licen[cs]e* NOTICE* Notice* COPYING* modelcard.json *.md *.pdf "
        "*.png *.jpg *.jpeg *.gif *.svg *.webp",
    },
    // Repositories on the Hub keep the authors' own format in the folder "original".
    {FileKind::unloaded, ".* lost+found __pycache__ *.gw original"},
};
// NOLINTEND(modernize-use-designated-initializers)

constexpr std::array kTensorExtensions = {
    ".safetensors", ".npy", ".npz", ".pt", ".pth", ".bin", ".ckpt", ".distcp",
};
constexpr std::array kUnparsedExtensions = {
    ".gguf", ".h5", ".keras", ".msgpack", ".ot", ".tflite", ".onnx", ".onnx_data", ".onnx.data",
};

/// A path or a file name that starts so is a form of the whole model, or its training state.
constexpr std::array kModelPathPrefixes = {
    "model.",        "model-",      "pytorch_model", "diffusion_pytorch_model",
    "adapter_model", "checkpoint-", "global_step",
};
constexpr std::array kModelFilePrefixes = {"consolidated", "optimizer", "scheduler", "rng_state"};

/// These are for OpenVINO, whisper.cpp, Core ML, TensorFlow, TensorRT, ONNX Runtime, ExecuTorch,
/// NeMo and Paddle. They add to the unparsed extensions.
constexpr std::array kExportPatterns = {
    "openvino*model*.bin", "ggml*.bin",  "*.mlmodel",
    "*.mlpackage",         "*.mlmodelc", "saved_model.pb",
    "*.data-*-of-*",       "*.engine",   "*.ort",
    "*.onnx_data_*",       "*.pte",      "*.nemo",
    "*.pdparams",
};
constexpr std::array kExportFolders = {"onnx", "openvino", "coreml", "original"};
constexpr std::array kWholeModelPatterns = {
    "model[._-]*", "*[_-]model[._-]*", "consolidated*", "weights.*", "*.ckpt",
};

constexpr std::string_view kModelStem = "model";
constexpr std::string_view kPickleStem = "pytorch_model";
constexpr std::string_view kShardPattern = "-00000-of-00000";
constexpr std::string_view kIndexInfix = ".index.";

/// The table with one pattern in each row.
const std::vector<std::pair<std::string, FileKind>>& known_patterns() {
  static const NeverDestroyed patterns([] {
    std::vector<std::pair<std::string, FileKind>> rows;
    for (const auto& [kind, text] : kKnownNames) {
      for (std::size_t start = 0; start < text.size();) {
        const std::size_t end = std::min(text.find(' ', start), text.size());
        rows.emplace_back(text.substr(start, end - start), kind);
        start = end + 1;
      }
    }
    return rows;
  }());
  return *patterns;
}

FileKind listed_kind(const std::string& name) {
  for (const auto& [pattern, kind] : known_patterns()) {
    if (::fnmatch(pattern.c_str(), name.c_str(), 0) == 0) return kind;
  }
  return FileKind::unknown;
}

bool matches_any_pattern(const fs::path& name, std::span<const char* const> patterns) {
  return std::ranges::any_of(
      patterns, [&](const char* pattern) { return ::fnmatch(pattern, name.c_str(), 0) == 0; });
}

/// Ignores the case of the path.
bool has_ending(std::string_view path, std::string_view ending) {
  return path.size() >= ending.size() &&
         std::equal(ending.rbegin(), ending.rend(), path.rbegin(),
                    [](char lower, unsigned char c) { return lower == std::tolower(c); });
}

/// Returns the length of the stem without the numbers of a shard.
std::size_t length_before_numbers(std::string_view stem) {
  const auto matches = [](char wanted, char c) {
    return wanted == '0' ? c >= '0' && c <= '9' : c == wanted;
  };
  const bool is_shard =
      stem.size() >= kShardPattern.size() &&
      std::equal(kShardPattern.rbegin(), kShardPattern.rend(), stem.rbegin(), matches);
  return stem.size() - (is_shard ? kShardPattern.size() : 0);
}

std::string key_of_stem(const std::string& stem) {
  return stem == kPickleStem ? std::string(kModelStem) : stem;
}

bool is_in_template_folder(const fs::path& file) {
  return file.extension() == ".jinja" &&
         listed_kind(file.parent_path().filename()) == FileKind::template_folder;
}

}  // namespace

FileKind kind_of(const fs::path& path) {
  if (is_in_template_folder(path)) return FileKind::chat_template;
  const std::optional<ModelForm> form = model_form_of(path);
  return form ? form->kind : listed_kind(path.filename());
}

std::vector<std::string> names_of(FileKind kind) {
  std::vector<std::string> names;
  for (const auto& [pattern, listed] : known_patterns()) {
    if (listed == kind) names.push_back(pattern);
  }
  return names;
}

std::string name_of(FileKind kind) { return names_of(kind).at(0); }

bool is_in_harmless_place(const fs::path& file) {
  const std::vector<fs::path> names(file.begin(), file.end());
  return std::ranges::any_of(names, [](auto& name) { return is_harmless(kind_of(name)); });
}

bool is_whole_model_name(const fs::path& file) {
  return (has_tensor_extension(file.native()) || is_export_name(file)) &&
         matches_any_pattern(file.filename(), kWholeModelPatterns);
}

bool is_export_name(const fs::path& file) {
  // A model for Core ML is a folder.
  const std::vector<fs::path> names(file.begin(), file.end());
  return is_unparsed_model(file.native()) || std::ranges::any_of(names, [](auto& name) {
           return matches_any_pattern(name, kExportPatterns);
         });
}

bool is_export_folder(const fs::path& folder) {
  return matches_any_pattern(folder.filename(), kExportFolders);
}

bool is_module_folder(const fs::path& folder) {
  return ::fnmatch("[0-9]*_[A-Z]*", folder.filename().c_str(), 0) == 0;
}

fs::path model_folder_of(const fs::path& file) {
  return is_in_template_folder(file) ? file.parent_path().parent_path() : file.parent_path();
}

bool has_tensor_extension(std::string_view path) {
  return std::ranges::any_of(kTensorExtensions, [&](auto* end) { return has_ending(path, end); });
}

bool is_unparsed_model(std::string_view path) {
  return std::ranges::any_of(kUnparsedExtensions, [&](auto* end) { return has_ending(path, end); });
}

bool is_safetensors_name(std::string_view path) { return has_ending(path, ".safetensors"); }

bool is_json_index(std::string_view path) { return has_ending(path, ".index.json"); }

bool is_safetensors_index(std::string_view path) {
  return has_ending(path, ".safetensors.index.json");
}

bool is_shard_index(const fs::path& path) {
  const std::string name = path.filename();
  return name == ".metadata" || is_json_index(name) ||
         (name.find(kIndexInfix) != std::string::npos && name.ends_with(".json"));
}

bool is_model_pickle(const fs::path& path) {
  const std::string name = path.filename();
  return has_ending(name, ".bin") && name.find(kModelStem) != std::string::npos;
}

bool mentions_pickled_model(std::string_view path) {
  return path.find(kPickleStem) != std::string_view::npos;
}

bool is_named_like_model(const fs::path& relative) {
  const std::string name = relative.filename();
  return std::ranges::any_of(kModelPathPrefixes,
                             [&](auto* start) { return relative.native().starts_with(start); }) ||
         std::ranges::any_of(kModelFilePrefixes,
                             [&](auto* start) { return name.starts_with(start); });
}

bool WeightName::is_pickle() const { return has_ending(extension, ".bin"); }

std::string WeightName::key() const { return key_of_stem(stem) + (is_compressed ? ".gw" : ""); }

bool WeightName::is_adapter_of(const WeightName& model) const {
  return listed_kind(stem + ".safetensors") == FileKind::adapter &&
         key_of_stem(model.stem) == kModelStem && is_compressed == model.is_compressed;
}

fs::path without_gw(fs::path path) {
  return has_ending(path.native(), ".gw") ? path.replace_extension() : path;
}

std::optional<WeightName> parse_weight_name(const fs::path& path) {
  WeightName name;
  name.is_compressed = has_ending(path.native(), ".gw");
  fs::path rest = without_gw(path.filename());
  if (is_json_index(rest.native())) {
    name.kind = WeightName::Kind::index;
    rest = rest.stem().stem();
  }
  name.stem = rest.stem();
  name.extension = rest.extension();
  if (!is_safetensors_name(name.extension) && !name.is_pickle()) return std::nullopt;
  const std::size_t start = length_before_numbers(name.stem);
  if (name.kind == WeightName::Kind::single && start < name.stem.size()) {
    name.kind = WeightName::Kind::shard;
    name.number = std::stoi(name.stem.substr(start + 1));
    name.count = std::stoi(name.stem.substr(name.stem.rfind('-') + 1));
    name.stem.resize(start);
  }
  return name;
}

std::optional<ModelForm> model_form_of(const fs::path& path) {
  std::string file = path.filename();
  ModelForm form;
  // The index of a variant is named like model.safetensors.index.fp16.json.
  if (const std::size_t at = file.find(kIndexInfix);
      at != std::string::npos && !is_json_index(file) && file.ends_with(".json")) {
    form.variant = fs::path(file.substr(at + kIndexInfix.size())).stem();
    file.resize(at);
  }
  const std::optional<WeightName> name = parse_weight_name(file);
  if (!name || name->is_compressed) return std::nullopt;
  std::string stem = name->stem.substr(0, name->stem.find('.'));
  // Some plain shards are named like model.safetensors-00001-of-00002.safetensors.
  if (stem != name->stem && !is_safetensors_name(name->stem))
    form.variant = name->stem.substr(stem.size() + 1);
  // Older releases of Diffusers put the variant after the numbers.
  stem.resize(length_before_numbers(stem));
  form.key = key_of_stem(stem);
  form.kind =
      listed_kind(form.variant.empty() ? form.key + ".safetensors" : stem + name->extension);
  if (form.kind != FileKind::model && form.kind != FileKind::adapter) return std::nullopt;
  return form;
}

}  // namespace gradwire::versioning
