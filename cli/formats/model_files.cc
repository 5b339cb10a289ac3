#include "formats/model_files.h"

#include <algorithm>
#include <array>
#include <filesystem>
#include <fnmatch.h>
#include <map>
#include <set>

#include <fmt/format.h>

#include "files/io/weight_names.h"
#include "formats/shards.h"
#include "gradwire/model_folder.h"
#include "gradwire/sparing.h"
#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;
using FileSet = std::set<const TensorFile*>;

bool may_have_tensors(const TensorFile& file) {
  const Source& source = file.source();
  const auto may_be_tensor = [](const Error& e) { return e.kind() != ErrorKind::unsupported; };
  return source.kind == SourceKind::safetensors || !source.tensors.empty() ||
         std::ranges::any_of(source.unread, may_be_tensor);
}

bool holds_numbers(const TensorFile& file) {
  return may_have_tensors(file) || versioning::is_unparsed_model(file.below());
}

bool is_training_state(const TensorFile& file) {
  return kind_of(file.below()) == FileKind::random_state ||
         is_scale_or_optimizer_state(file.below());
}

/// Whether the text is what an interrupted write leaves of a JSON object.
bool is_cut_short(std::string_view text) {
  const std::size_t first = text.find_first_not_of(std::string_view(" \t\r\n\0", 5));
  return first == std::string_view::npos ||
         (text[first] == '{' && versioning::loaded_keys(text).is_damaged);
}

class ModelSearch {
 public:
  explicit ModelSearch(const TensorFiles& files) {
    for (const auto& file : files.files()) by_path_.emplace(file->below(), file.get());
  }

  /// What a loader takes if it is given this folder.
  FileSet loaded_from(const fs::path& folder) const {
    FileSet found = model_in(folder);
    if (at(folder / name_of(FileKind::adapter_config)) != nullptr)
      found.merge(first_of(folder, names_of(FileKind::adapter)));
    for (const std::string& path : modules_of(folder)) found.merge(model_in(folder / path));
    return found;
  }

  FileSet matched_by(const std::string& pattern) const {
    const fs::path normal = fs::path(pattern).lexically_normal();
    FileSet found = loaded_from(normal);
    for (const auto& [path, file] : by_path_) {
      if (path == normal || ::fnmatch(normal.c_str(), path.c_str(), FNM_PATHNAME | FNM_PERIOD) == 0)
        found.merge(files_of(path));
    }
    std::erase_if(found, [](const TensorFile* file) { return !may_have_tensors(*file); });
    if (!found.empty()) return found;
    fail(ErrorKind::invalid_argument,
         fmt::format("--weights {} matches no file with tensors; give a path within the folder",
                     in_quotes(pattern)));
  }

  /// For a folder that no loader takes as a whole. Within it, a model or an index decides for its
  /// own subtree. Of the other files, those of the first kind that is present count.
  FileSet guess() const {
    std::map<fs::path, FileSet> decided;
    std::array<FileSet, 4> kinds;
    for (const auto& [path, file] : by_path_) {
      if (!may_have_tensors(*file)) continue;
      if (is_hidden(path)) {
        kinds[3].insert(file);
      } else if (const FileSet* const own = deciding(path, decided)) {
        if (own->contains(file)) kinds[0].insert(file);
      } else if (file->source().kind == SourceKind::safetensors) {
        kinds[0].insert(file);
      } else {
        kinds.at(versioning::mentions_pickled_model(path.native()) ? 1 : 2).insert(file);
      }
    }
    const auto* const first = std::ranges::find_if_not(kinds, &FileSet::empty);
    return first == kinds.end() ? FileSet() : *first;
  }

 private:
  const TensorFile* at(const fs::path& path) const {
    const auto found = by_path_.find(path.lexically_normal());
    return found == by_path_.end() ? nullptr : found->second;
  }

  /// Returns the subfolders from which Sentence Transformers loads further modules.
  std::vector<std::string> modules_of(const fs::path& folder) const {
    const TensorFile* const list = at(folder / name_of(FileKind::modules));
    if (list == nullptr) return {};
    if (auto modules = versioning::listed_modules(as_text(list->input().bytes()))) return *modules;
    // Other programs use this file name too, so it only matters if weights could be left out.
    const fs::path top = fs::path(list->below()).remove_filename();
    for (const auto& [path, file] : by_path_) {
      if (!path.native().starts_with(top.native())) continue;
      const fs::path below = path.native().substr(top.native().size());
      if (!below.has_parent_path() || kind_of(below) != FileKind::model ||
          versioning::is_in_harmless_place(below))
        continue;
      fail(
          ErrorKind::corrupt,
          fmt::format("{} is no valid JSON list of modules, so it is unknown whether {} belongs to "
                      "the model; repair it, or name the files with --weights",
                      printable(list->path()), printable(file->below())));
    }
    return {};
  }

  /// The file itself, or the shards that it lists.
  FileSet files_of(const fs::path& path) const {
    const TensorFile* const file = at(path);
    if (file == nullptr) return {};
    if (!versioning::is_shard_index(path)) return {file};
    FileSet shards;
    for (const std::string& name : used_shards(file->path()))
      shards.insert(at(path.parent_path() / name));
    shards.erase(nullptr);
    return shards;
  }

  FileSet first_of(const fs::path& folder, const std::vector<std::string>& names) const {
    for (const std::string& name : names) {
      if (FileSet found = files_of(folder / name); !found.empty()) return found;
    }
    return {};
  }

  FileSet model_in(const fs::path& folder) const {
    std::vector<std::string> names = names_of(FileKind::model);
    const TensorFile* const config = at(folder / name_of(FileKind::model_config));
    if (config == nullptr) return first_of(folder, names);
    names.insert(names.begin(),
                 configured_weights(as_text(config->input().bytes()), config->path()));
    FileSet found = first_of(folder, names);
    if (!found.empty() && is_cut_short(as_text(config->input().bytes())))
      refuse_rivals(*config, found);
    return found;
  }

  /// The lost part of a configuration may have named any .safetensors file beside it.
  void refuse_rivals(const TensorFile& config, const FileSet& model) const {
    const fs::path folder = fs::path(config.below()).parent_path();
    for (const auto& [path, file] : by_path_) {
      if (path.parent_path() != folder || is_hidden(path) || model.contains(file) ||
          file->source().kind != SourceKind::safetensors)
        continue;
      fail(ErrorKind::corrupt,
           fmt::format("{} is incomplete, so it is unknown whether it names {} as the model; "
                       "repair it, or name the files with --weights",
                       printable(config.path()), printable(file->below())));
    }
  }

  FileSet indexed_in(const fs::path& folder) const {
    FileSet found;
    for (auto entry = by_path_.lower_bound(folder); entry != by_path_.end(); ++entry) {
      const fs::path& path = entry->first;
      if (!path.native().starts_with(folder.native())) break;
      if (path.parent_path() == folder && !is_hidden(path) &&
          versioning::is_safetensors_index(path.native()))
        found.merge(files_of(path));
    }
    return found;
  }

  /// The weights of the outermost folder above `path` that has a model or an index, if any.
  const FileSet* deciding(const fs::path& path, std::map<fs::path, FileSet>& known) const {
    fs::path folder;
    for (const fs::path& component : path) {
      const auto [entry, is_new] = known.try_emplace(folder);
      if (is_new) entry->second = loaded_from(folder);
      if (is_new && entry->second.empty()) entry->second = indexed_in(folder);
      if (!entry->second.empty()) return &entry->second;
      folder /= component;
    }
    return nullptr;
  }

  std::map<fs::path, const TensorFile*> by_path_;
};

std::string file_names_text(const std::vector<const TensorFile*>& files) {
  constexpr std::size_t kMostNames = 8;
  std::string text;
  for (std::size_t i = 0; i < std::min(files.size(), kMostNames); ++i)
    text += (i == 0 ? "" : ", ") + printable(files[i]->below());
  return files.size() <= kMostNames
             ? text
             : fmt::format("{} and {} more", text, files.size() - kMostNames);
}

std::vector<const TensorFile*> with_shared_names(std::vector<const TensorFile*> files) {
  std::map<std::string_view, int> uses;
  for (const TensorFile* const file : files) {
    for (const SourceTensor& tensor : file->source().tensors) ++uses[tensor.name];
  }
  std::erase_if(files, [&](const TensorFile* file) {
    return std::ranges::all_of(file->source().tensors,
                               [&](const SourceTensor& t) { return uses[t.name] == 1; });
  });
  return files;
}

}  // namespace

ModelFiles find_model_files(const TensorFiles& files, const std::vector<std::string>& patterns) {
  ModelFiles model;
  if (files.is_one_file()) {
    if (!patterns.empty())
      fail(ErrorKind::invalid_argument, "--weights chooses among the files of a folder");
    model.weights = {files.files().front().get()};
    return model;
  }
  const ModelSearch search(files);
  FileSet chosen = patterns.empty() ? search.loaded_from("") : FileSet();
  for (const std::string& pattern : patterns) chosen.merge(search.matched_by(pattern));
  model.is_guess = chosen.empty();
  if (model.is_guess) chosen = search.guess();
  for (const auto& file : files.files()) {
    if (chosen.contains(file.get())) {
      model.weights.push_back(file.get());
    } else if (holds_numbers(*file)) {
      model.left_out.push_back(file.get());
    }
  }
  return model;
}

void report_model_files(const ModelFiles& model, bool is_chosen, bool is_quiet) {
  if (const auto rivals = with_shared_names(model.weights); !rivals.empty() && !is_chosen) {
    report("", fmt::format("warning: {} have tensors of the same name, so subscribers get those of "
                           "these files as PATH:NAME; --weights PATH chooses the model",
                           file_names_text(rivals)));
  }
  if (model.left_out.empty()) return;
  // Beside a model that a loader takes, other formats are copies of it or training state.
  const auto may_be_model = [&](const TensorFile* file) {
    return !is_training_state(*file) &&
           (model.is_guess || file->source().kind == SourceKind::safetensors);
  };
  const std::string text =
      fmt::format("subscribers get the tensors of {}, but not of {}; --weights PATH chooses",
                  file_names_text(model.weights), file_names_text(model.left_out));
  if (!is_chosen && std::ranges::any_of(model.left_out, may_be_model)) {
    report("", "warning: " + text);
  } else if (!is_quiet) {
    print(text + "\n");
  }
}

}  // namespace gradwire::cli
