#include "files/io/weight_names.h"

#include <algorithm>
#include <map>
#include <set>

#include "gradwire/error.h"
#include "gradwire/safetensors.h"
#include "store/old_weights.h"
#include "store/system_calls.h"

namespace gradwire::files {
namespace {

namespace fs = std::filesystem;

/// Loaders prefer safetensors to pickles and a single file to an index. Without an index, some take
/// every shard that they find.
bool is_shadowed_by(const std::vector<WeightName>& written, const WeightName& old) {
  using Kind = WeightName::Kind;
  if (old.is_pickle() && !std::ranges::all_of(written, &WeightName::is_pickle)) return false;
  return std::ranges::none_of(written, [&](const WeightName& name) {
    if (old.kind == Kind::single || name.is_pickle() != old.is_pickle()) return false;
    if (old.kind == Kind::index) return name.kind == Kind::shard;
    return name.kind == Kind::index || (name.kind == Kind::shard && name.count == old.count);
  });
}

/// With PEFT installed, Transformers adds the adapter of a folder to the model in the same folder.
bool is_combined_with(const WeightName& written, const WeightName& old, const fs::path& path) {
  const std::string config = name_of(FileKind::adapter_config) + (old.is_compressed ? ".gw" : "");
  return written.is_adapter_of(old) ||
         (old.is_adapter_of(written) && fs::exists(path.parent_path() / config));
}

/// A head or a projector may merely be named like a variant. Then it has none of the tensors of the
/// version, nor of the other weights in its folder.
bool is_separate_module(const fs::path& path, const std::vector<fs::path>& neighbours,
                        std::set<std::string> tensors) {
  const std::optional<WeightName> name = parse_weight_name(path);
  if (!name || name->kind != WeightName::Kind::single) return false;
  const std::optional<safetensors::Header> header = safetensors::read_header(path);
  if (!header) return false;
  for (const fs::path& other : neighbours) {
    if (other == path) continue;
    const safetensors::Header found =
        safetensors::read_header(other).value_or(safetensors::Header());
    for (const safetensors::Entry& entry : found.entries) tensors.insert(entry.name);
  }
  return std::ranges::none_of(header->entries, [&](const safetensors::Entry& entry) {
    return tensors.contains(entry.name);
  });
}

/// Lists the files of a folder that belong to the model with this key, in any variant.
std::vector<fs::path> forms_in(const fs::path& folder, const std::string& key) {
  std::vector<fs::path> found;
  const std::optional<struct stat> status = staging::status_of(folder);
  if (!status || !S_ISDIR(status->st_mode)) return found;
  for (const fs::path& path : fs::directory_iterator(folder)) {
    const std::optional<ModelForm> form = model_form_of(path);
    if (form && form->key == key && fs::is_regular_file(path)) found.push_back(path);
  }
  return found;
}

/// Returns nothing for a file that cannot be read. Its copies are then found by their file names.
std::vector<safetensors::Entry> readable_entries(const fs::path& path) try {
  return safetensors::read_header(path).value_or(safetensors::Header()).entries;
} catch (const Error&) {
  return {};
}

}  // namespace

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
    written.models[name->key()].push_back(*name);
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
      const auto model = written.models.find(old->key());
      const auto is_combined = [&](const auto& entry) {
        return is_combined_with(entry.second.front(), *old, path);
      };
      if (model == written.models.end() ? std::ranges::none_of(written.models, is_combined)
                                        : !is_shadowed_by(model->second, *old))
        continue;
      const bool is_model = model_form_of(path).has_value();
      stale.push_back({.path = path, .is_other_layout = is_model && model != written.models.end()});
    }
  }
  std::ranges::sort(stale, {}, &StaleFile::path);
  return stale;
}

std::vector<fs::path> find_other_variants(const std::vector<fs::path>& outputs,
                                          const std::vector<std::string>& tensors) {
  std::map<std::pair<fs::path, std::string>, std::set<std::string>> variants;
  for (const fs::path& path : outputs) {
    if (const std::optional<ModelForm> form = model_form_of(path))
      variants[{path.parent_path(), form->key}].insert(form->variant);
  }
  const std::set<fs::path> written(outputs.begin(), outputs.end());
  std::set<std::string> names;
  for (const std::string& name : tensors) names.insert(versioning::without_file_prefix(name));
  std::vector<fs::path> others;
  for (const auto& [model, published] : variants) {
    const std::vector<fs::path> found = forms_in(model.first, model.second);
    for (const fs::path& path : found) {
      if (written.contains(path)) continue;
      // Among the layouts of the plain model, find_stale_weights() decides.
      const bool is_plain = model_form_of(path).value_or(ModelForm()).variant.empty();
      if (is_plain ? !published.contains("") : !is_separate_module(path, found, names))
        others.push_back(path);
    }
  }
  return others;
}

std::string stale_weights_text(const fs::path& path, bool advises_removal) {
  return path.string() +
         " belongs to another version, and would be loaded with or instead of the new weights; " +
         (advises_removal ? "remove it, or choose another output" : "choose another output");
}

void warn_of_other_copies(const fs::path& folder, const std::vector<fs::path>& written,
                          const Listener& listener) {
  versioning::WeightChange change;
  change.output = folder.empty() ? "." : folder;
  change.replaced.insert(written.begin(), written.end());
  for (const fs::path& file : written) {
    if (!versioning::is_whole_model_name(file)) continue;
    for (const safetensors::Entry& entry : readable_entries(folder / file))
      change.tensors.insert(entry.name);
  }
  const std::set<fs::path> old = versioning::find_old_weights(change);
  if (!old.empty()) listener.warn(change.output, versioning::old_weights_text(old));
}

void warn_of_other_copies(const fs::path& file, const Listener& listener) {
  warn_of_other_copies(file.parent_path(), {file.filename()}, listener);
}

}  // namespace gradwire::files
