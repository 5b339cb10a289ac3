#include "files/update/loader_files.h"

#include <algorithm>
#include <array>
#include <string_view>

#include "store/system_calls.h"

namespace gradwire::files {
namespace {

namespace fs = std::filesystem;

/// Each .jinja file in this folder is a chat template.
constexpr const char* kTemplateFolder = "additional_chat_templates";

constexpr std::array kTokenizerSettings = {
    "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json",
    "chat_template.jinja",   "chat_template.json",      kTemplateFolder,
};

/// Tokenizer classes choose among these by which of them exist.
constexpr std::array kVocabularies = {
    "tokenizer.json", "tokenizer.model", "tekken.json",         "tiktoken.model",
    "vocab.json",     "vocab.txt",       "merges.txt",          "bpe.codes",
    "spiece.model",   "spm.model",       "sentencepiece.model", "sentencepiece.bpe.model",
};

}  // namespace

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
