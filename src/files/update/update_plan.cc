#include "files/update/update_plan.h"

#include <algorithm>

#include <fmt/ranges.h>

#include "files/formats/segments.h"
#include "files/io/errors.h"
#include "files/io/text.h"
#include "files/io/weight_names.h"
#include "files/update/loader_files.h"
#include "store/system_calls.h"

namespace gradwire::files {
namespace {

namespace fs = std::filesystem;
using versioning::Checkpoint;
using versioning::LocalModel;

constexpr const char* kConfig = "config.json";

std::vector<std::string> names_in(const LocalModel& model) {
  std::vector<std::string> all;
  for (const auto& [file, names] : model.shards) all.insert(all.end(), names.begin(), names.end());
  return all;
}

class UpdatePlanner {
 public:
  UpdatePlanner(const VersionContent& version, const UpdateRequest& request)
      : version_(&version), request_(&request), is_adapted_(request.is_subset || request.rename) {
    for (const auto& tensor : version.tensors) names_.push_back(tensor.entry.name);
    if (version.frame == nullptr || !holds_folder(*version.frame)) return;
    for (const LayoutFile& file : version.frame->layout().files) {
      if (!file.is_folder && !file.path.empty()) published_.emplace(file.path, &file);
    }
  }

  UpdatePlan plan() {
    if (!request_->is_folder) {
      plan_file();
    } else {
      takes_whole_folder() ? plan_whole_folder() : plan_own_shards();
      exclude_overriding_files();
    }
    return std::move(plan_);
  }

 private:
  const fs::path& output() const { return request_->output; }

  /// Whether the version has the prefix of DDP or torch.compile where the checkpoint has none.
  /// Loaders know the prefix of a base model, but not these.
  bool is_wrapped(const std::vector<std::string>& held) const {
    return std::ranges::any_of(versioning::match_names(names_, held), [](const auto& match) {
      const auto& [name, own] = match;
      return name != own && (name.starts_with("module.") || name.starts_with("_orig_mod."));
    });
  }

  bool shares_tensors(const std::vector<std::string>& held) const {
    const std::set<std::string> own(held.begin(), held.end());
    return std::ranges::any_of(versioning::match_names(names_, held),
                               [&](const auto& match) { return own.contains(match.second); });
  }

  /// Returns the version's tensors under the checkpoint's names, and notes their indices.
  std::vector<versioning::OfferedTensor> offer_to(const Checkpoint& checkpoint) {
    std::vector<std::string> names = names_;
    std::map<std::string, std::string> renamed;  // The key is the published name.
    if (request_->rename) {
      std::erase(names, kStructureTensor);
      for (const auto& [own, name] : request_->rename(names)) renamed.emplace(name, own);
    } else {
      for (const std::string& name : names) renamed.emplace(name, name);
    }
    names.clear();
    for (const auto& [name, own] : renamed) names.push_back(own);
    const auto matched = versioning::match_names(names, checkpoint.names());
    std::vector<versioning::OfferedTensor> offered;
    plan_.indices.clear();
    for (std::size_t i = 0; i < names_.size(); ++i) {
      if (!renamed.contains(names_[i])) continue;
      const std::string& own = matched.at(renamed.at(names_[i]));
      offered.emplace_back(version_->tensors[i]).entry.name = own;
      plan_.indices.emplace(own, i);
    }
    return offered;
  }

  void plan_shards(const Checkpoint& checkpoint) {
    plan_.files = checkpoint.plan(offer_to(checkpoint), request_->is_subset, true);
    if (plan_.files.unplaced.empty() || request_->is_subset) return;
    fail(
        ErrorKind::invalid_argument,
        fmt::format("the version has tensor {}, but neither {} nor any other file of the model has "
                    "a place for it; publish the trained folder, or pass subset=True to "
                    "WeightSubscriber to skip it or rename= to map names",
                    in_quotes(plan_.files.unplaced.front()),
                    plan_.files.shards.empty() ? output().string()
                                               : plan_.files.shards.begin()->first.string()));
  }

  bool is_other_file() {
    if (version_->frame == nullptr || !request_->write_other_file) return false;
    if (!has_extension(output().native(), ".safetensors") ||
        !shares_tensors(Checkpoint(output(), request_->start, false).names()))
      return true;
    const Checkpoint own(output(), {}, false);
    const std::optional<std::string> lost = own.lost_tensor(offer_to(own));
    if (lost && request_->may_replace)
      plan_.files.warnings.emplace_back(
          output(), "it is replaced by a file that lacks tensor " + in_quotes(*lost));
    return lost.has_value();
  }

  /// A version that was published as .safetensors files is restored byte for byte.
  void plan_file() {
    const FrameFile* const frame = version_->frame;
    const LayoutFile* const main = frame == nullptr ? nullptr : find_main_file(*frame);
    plan_.is_other_file = is_other_file();
    if (plan_.is_other_file) {
      if (main != nullptr) plan_.published = {main};
      return;
    }
    const Checkpoint checkpoint(output(), request_->start, false);
    plan_shards(checkpoint);
    if (frame == nullptr || is_adapted_ || is_wrapped(checkpoint.names())) return;
    if (main != nullptr && !published_.empty()) {
      plan_ = {};
      plan_.published = {main};
    } else if (frame->kind() == SourceKind::safetensors) {
      plan_ = {};
      safetensors::Header& header = plan_.files.shards[output()];
      header.bytes = frame->header();
      for (const auto& tensor : version_->tensors) {
        plan_.indices.emplace(tensor.entry.name, header.entries.size());
        header.entries.push_back(tensor.entry);
      }
    }
  }

  /// The config.json that the folder has or will copy, unless the version brings one.
  std::optional<fs::path> local_config() const {
    for (const fs::path& folder : {output(), request_->start}) {
      if (!folder.empty() && staging::status_of(folder / kConfig)) return folder / kConfig;
    }
    return std::nullopt;
  }

  std::string locally_configured() const {
    const std::optional<fs::path> config = local_config();
    return config ? configured_weights(staging::read_text(*config), *config) : "";
  }

  /// The file of weights that config.json names once the published files are written, if any.
  std::string configured() const {
    if (!published_.contains(kConfig)) return locally_configured();
    std::string text;
    read_segments(*version_->frame, *published_.at(kConfig),
                  [&](ByteSpan bytes) { text += as_text(bytes); });
    return configured_weights(text, fmt::format("the version's {}", kConfig));
  }

  /// Whether a loader would take the published weights once the published files are written.
  bool is_loadable() const {
    const auto has = [&](const fs::path& name) { return published_.contains(name); };
    const bool has_model = std::ranges::any_of(kLoaderNames, has) ||
                           has("adapter_model.safetensors") || has("adapter_model.bin");
    if (has(kConfig) && has_model) return true;
    if (has(kConfig) && !version_->is_readable) {
      return std::ranges::any_of(published_, [](const auto& file) {
        return has_extension(file.first.native(), ".safetensors");
      });
    }
    const std::string name = configured();
    return name.empty() ? has_model : has(name);
  }

  /// Otherwise the local model keeps its shards, and takes the version's tensors into them.
  bool takes_whole_folder() const {
    if (published_.empty() || is_adapted_) return false;
    const std::optional<LocalModel> own = intact_model_in(output());
    const std::optional<LocalModel> model = own ? own : intact_model_in(request_->start);
    if (!model) return true;
    if (is_wrapped(names_in(*model))) return false;
    if (is_loadable()) return true;
    const auto is_model = [](const auto& file) {
      return versioning::is_named_like_model(file.first);
    };
    return !own && (!shares_tensors(names_in(*model)) ||
                    (std::ranges::any_of(published_, is_model) && locally_configured().empty()));
  }

  /// A version without a configuration of its own must suit the one that stays.
  void check_local_config(const fs::path& config) const {
    const std::string named = locally_configured();
    if (!named.empty() && !published_.contains(named)) {
      fail(ErrorKind::invalid_argument,
           fmt::format("{} names the weights {}, which the version lacks; publish a {} with it",
                       config.string(), in_quotes(named), kConfig));
    }
    const LocalModel model = intact_model_in(config.parent_path()).value_or(LocalModel());
    std::map<std::string, Dimensions> shapes;
    for (const auto& tensor : version_->tensors)
      shapes.emplace(tensor.entry.name, tensor.entry.shape);
    for (const auto& [shard, names] : model.shards) {
      const auto header =
          safetensors::read_header(model.folder / shard).value_or(safetensors::Header());
      for (const safetensors::Entry& entry : header.entries) {
        const auto found = shapes.find(entry.name);
        if (found == shapes.end() || found->second == entry.shape || entry.dtype.starts_with("F6"))
          continue;
        fail(ErrorKind::invalid_argument,
             fmt::format("{} describes a model whose tensor {} is {}, but it is {} in the version; "
                         "publish a {} with it",
                         config.string(), in_quotes(entry.name), shape_text(entry.shape),
                         shape_text(found->second), kConfig));
      }
    }
  }

  void plan_whole_folder() {
    std::vector<fs::path> files;
    std::vector<fs::path> paths;
    for (const auto& [path, file] : published_) {
      plan_.published.push_back(file);
      paths.push_back(output() / files.emplace_back(path));
    }
    plan_.folders = folders_in(version_->frame->layout().files);
    if (const auto config = local_config(); config && !published_.contains(kConfig))
      check_local_config(*config);
    for (const char* const name : kLoaderNames) {
      if (staging::status_of(output() / name) && !is_loadable())
        throw versioning::StaleWeightsError(stale_weights_text(output() / name));
    }
    for (const StaleFile& stale : find_stale_weights(paths)) {
      if (!stale.is_other_layout)
        throw versioning::StaleWeightsError(stale_weights_text(stale.path));
      removed_.insert(files.emplace_back(stale.path.lexically_relative(output())));
    }
    plan_.files = versioning::plan_folder(files, names_, output(), request_->start);
  }

  void plan_own_shards() {
    plan_shards(Checkpoint(output(), request_->start, true));
    const std::set<std::size_t> placed = plan_.entries();
    const auto is_local = [&](const fs::path& file) {
      return staging::status_of(output() / file) ||
             std::ranges::count(plan_.files.copied, file) > 0;
    };
    // A model with other tensors than the published one keeps its configuration and tokenizer.
    PathSet own;
    if (is_adapted_) {
      for (const fs::path& file : companions_of({kConfig, "tokenizer.json"})) {
        if (is_local(file)) own.insert(file);
      }
    }
    own = companions_of(own);
    for (const auto& [path, file] : published_) {
      const auto is_placed = [&](const Segment& segment) { return placed.contains(segment.entry); };
      if (plan_.files.shards.contains(output() / path) || versioning::is_shard_index(path) ||
          std::ranges::any_of(file->segments, is_placed) ||
          path.filename() == "adapter_config.json")
        continue;
      const bool is_taken = versioning::has_tensor_extension(path.native())
                                ? is_local(path) || !versioning::is_named_like_model(path)
                                : !is_adapted_ || !(is_local(path) || is_among(path, own));
      if (!is_taken) continue;
      if (path == kConfig && version_->is_readable && configured() != locally_configured()) {
        fail(
            ErrorKind::invalid_argument,
            fmt::format("the version's {} names other weights than those of {}; write a new folder",
                        kConfig, (output() / kConfig).string()));
      }
      plan_.published.push_back(file);
    }
  }

  /// Keeps files of the output and of `start` from mixing with the configuration and the tokenizer
  /// that the folder gets.
  void exclude_overriding_files() {
    versioning::CheckpointPlan& files = plan_.files;
    PathSet written;
    for (const LayoutFile* const file : plan_.published) written.insert(file->path);
    std::erase_if(files.copied, [&](const fs::path& file) { return written.contains(file); });
    PathSet companions = is_adapted_ ? PathSet() : companions_of(written);
    for (const fs::path& file : present_in(output(), companions)) {
      if (!written.contains(file)) removed_.insert(file);
    }
    if (staging::status_of(output() / "tokenizer_config.json"))
      companions.merge(companions_of(present_in(output(), companions_of({"tokenizer.json"}))));
    const auto is_excluded = [&](const fs::path& file) { return is_among(file, companions); };
    std::ranges::copy_if(files.copied, std::back_inserter(files.not_copied), is_excluded);
    std::erase_if(files.copied, is_excluded);

    std::vector<std::string> names;
    for (const fs::path& file : removed_) {
      files.obsolete.push_back(output() / file);
      names.push_back(file);
    }
    if (!files.obsolete.empty() && !request_->may_replace) {
      throw versioning::StaleWeightsError(files.obsolete.front().string() +
                                          " belongs to another version; let -f remove it");
    }
    if (names.empty()) return;
    files.warnings.emplace_back(output(),
                                fmt::format("removing {}, which the version lacks and a loader "
                                            "would take with or instead of its files",
                                            fmt::join(names, ", ")));
  }

  const VersionContent* version_;
  const UpdateRequest* request_;
  bool is_adapted_;  ///< The checkpoint holds other tensors than the version.
  std::vector<std::string> names_;
  std::map<fs::path, const LayoutFile*> published_;
  PathSet removed_;
  UpdatePlan plan_;
};

}  // namespace

VersionContent::VersionContent(const FrameFile& stored) : frame(&stored) {
  for (std::size_t i = 0; i < stored.tensor_count(); ++i) {
    const TensorInfo& info = stored.info(i);
    tensors.push_back({
        .entry = safetensors::entry_for(info.name, info.dtype, info.shape),
        .original = stored.original(i),
    });
  }
}

std::set<std::size_t> UpdatePlan::entries() const {
  std::set<std::size_t> all;
  for (const auto& [path, header] : files.shards) {
    for (const safetensors::Entry& entry : header.entries) {
      if (!files.kept.contains(entry.name)) all.insert(indices.at(entry.name));
    }
  }
  for (const LayoutFile* const file : published) {
    for (const Segment& segment : file->segments) all.insert(segment.entry);
  }
  return all;
}

UpdatePlan plan_update(const VersionContent& version, const UpdateRequest& request) {
  return UpdatePlanner(version, request).plan();
}

std::optional<LocalModel> intact_model_in(const fs::path& folder) try {
  return versioning::find_local_model(folder);
} catch (const Error& error) {
  // A published folder replaces such a model, and the plan for any other version reports it.
  if (error.kind() == ErrorKind::io) throw;
  return std::nullopt;
}

}  // namespace gradwire::files
