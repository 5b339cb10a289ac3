#include "files/update/update_plan.h"

#include <algorithm>
#include <ranges>

#include "files/io/errors.h"
#include "files/io/weight_names.h"

namespace gradwire::files {
namespace {

namespace fs = std::filesystem;
using staging::status_of;
using versioning::Checkpoint, versioning::CheckpointPlan;
using versioning::LocalModel, versioning::StaleWeightsError;

constexpr const char* kConfig = "config.json";

template <typename... Args>
[[noreturn]] void refuse(fmt::format_string<Args...> format, Args&&... args) {
  fail(ErrorKind::invalid_argument, fmt::format(format, std::forward<Args>(args)...));
}

class UpdatePlanner {
 public:
  UpdatePlanner(const VersionContent& version, const UpdateRequest& request)
      : version_(&version),
        request_(&request),
        output_(request.output),
        is_adapted_(request.is_subset || request.rename) {
    for (const auto& tensor : version.tensors) names_.push_back(tensor.entry.name);
    if (version.frame != nullptr && holds_folder(*version.frame)) {
      for (const LayoutFile& file : version.frame->layout().files) {
        if (!file.is_folder && !file.path.empty()) files_.emplace(file.path, &file);
      }
    }
  }

  UpdatePlan plan() {
    if (request_->is_folder) {
      takes_whole_folder() ? plan_whole_folder() : plan_own_shards();
      exclude_overriding_files();
    } else {
      plan_file();
    }
    return std::move(plan_);
  }

 private:
  void adopt(CheckpointPlan base) { static_cast<CheckpointPlan&>(plan_) = std::move(base); }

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
    std::map<std::string, std::size_t> positions;
    for (const std::string& name : names) positions.emplace(name, positions.size());
    std::map<std::size_t, std::string> renamed;
    if (request_->rename) {
      std::erase(names, kStructureTensor);
      for (const auto& [own, name] : request_->rename(names)) renamed[positions.at(name)] = own;
      names.assign(std::views::values(renamed).begin(), std::views::values(renamed).end());
    } else {
      for (const auto& [name, index] : positions) renamed[index] = name;
    }
    const auto matched = versioning::match_names(names, checkpoint.names());
    std::vector<versioning::OfferedTensor> offered;
    for (const auto& [index, name] : renamed) {
      offered.emplace_back(version_->tensors[index]).entry.name = matched.at(name);
      plan_.indices[matched.at(name)] = index;
    }
    return offered;
  }

  void plan_shards(const Checkpoint& checkpoint) {
    adopt(checkpoint.plan(offer_to(checkpoint), request_->is_subset, true));
    if (plan_.unplaced.empty() || request_->is_subset) return;
    refuse(
        "the version has tensor {}, but neither {} nor another file of the model has a place for "
        "it; publish the trained folder, or pass subset=True or rename= to WeightSubscriber",
        in_quotes(plan_.unplaced.front()),
        (plan_.shards.empty() ? output_ : plan_.shards.begin()->first).string());
  }

  /// Whether the output file is written anew, without regard to what it or `start` holds.
  bool is_new_file(const std::vector<std::string>& held) {
    if (!request_->may_drop_tensors) return held.empty();
    const Checkpoint own(output_, {}, false);
    const std::optional<std::string> lost = own.lost_tensor(offer_to(own));
    if (lost && request_->may_replace && shares_tensors(held))
      plan_.warnings.emplace_back(output_, "the new file lacks tensor " + in_quotes(*lost));
    return lost || !shares_tensors(held);
  }

  /// A version that was published as .safetensors files is restored byte for byte.
  void plan_file() {
    const FrameFile* const frame = version_->frame;
    const SourceKind kind = frame == nullptr ? SourceKind::none : frame->kind();
    const LayoutFile* const main = frame == nullptr ? nullptr : find_main_file(*frame);
    plan_.is_other_file =
        request_->write_other_file && (!is_checkpoint(*request_) || kind == SourceKind::raw);
    const bool uses_main = main != nullptr && (plan_.is_other_file || !files_.empty());
    if (!plan_.is_other_file) {
      const Checkpoint checkpoint(output_, request_->start, false);
      if (is_adapted_ || !is_new_file(checkpoint.names())) {
        plan_shards(checkpoint);
        const bool is_verbatim = uses_main || kind == SourceKind::safetensors;
        if (is_adapted_ || !is_verbatim || is_wrapped(checkpoint.names())) return;
        plan_ = {};
      }
    }
    if (uses_main) plan_.published = {main};
    if (uses_main || plan_.is_other_file) return;
    safetensors::Header& header = plan_.shards[output_];
    for (const auto& [entry, original] : version_->tensors) {
      if (files_.contains(entry.name.substr(0, entry.name.find(':'))) &&
          entry.name.find(':') != std::string::npos)
        refuse("the version's files share tensor names, so {} must be a folder", output_.string());
      plan_.indices[entry.name] = header.entries.size();
      header.entries.push_back(entry);
    }
    if (frame != nullptr && kind == SourceKind::safetensors) {
      header.bytes = frame->header();
    } else {
      header = safetensors::make_aligned_header(header.entries, {{"format", "pt"}});
    }
  }

  /// The config.json that the folder has or will copy, unless the version brings one.
  fs::path local_config() const {
    const fs::path& start = request_->start;
    return (start.empty() || status_of(output_ / kConfig) ? output_ : start) / kConfig;
  }

  /// The file of weights that the local config.json names, or the published one, if any.
  std::string configured(bool is_published) const {
    std::string text;
    if (is_published) {
      version_->frame->read_file(*files_.at(kConfig),
                                 [&](ByteSpan part) { text += as_text(part); });
    } else if (status_of(local_config())) {
      text = staging::read_text(local_config());
    }
    return configured_weights(text, is_published ? "the version's config.json" : local_config());
  }

  /// Whether a loader would take the published weights once the published files are written.
  bool is_loadable() const {
    const auto has = [&](const fs::path& name) { return files_.contains(name); };
    const auto is_safetensors = [](auto& file) { return file.first.extension() == ".safetensors"; };
    const bool has_model = std::ranges::any_of(kLoaderNames, has) ||
                           has("adapter_model.safetensors") || has("adapter_model.bin");
    if (has(kConfig) && has_model) return true;
    if (has(kConfig) && !version_->is_readable) return std::ranges::any_of(files_, is_safetensors);
    const std::string name = configured(has(kConfig));
    return name.empty() ? has_model : has(name);
  }

  /// Otherwise the local model keeps its shards, and takes the version's tensors into them.
  bool takes_whole_folder() const {
    if (files_.empty() || is_adapted_) return false;
    const bool has_own = intact_model_in(output_).has_value();
    if (!has_own && !intact_model_in(request_->start)) return true;
    const auto held = Checkpoint(has_own ? output_ : request_->start, {}, true).names();
    if (is_wrapped(held)) return false;
    const bool has_model =
        std::ranges::any_of(std::views::keys(files_), versioning::is_named_like_model);
    return is_loadable() || (!has_own && (has_model || !shares_tensors(held)));
  }

  /// A version without a configuration of its own must suit the one that stays.
  void check_local_config(const fs::path& config) const {
    const char* const advice = "; publish the model with its configuration";
    if (!configured(false).empty() && !is_loadable())
      refuse("{} names weights that the version lacks{}", config.string(), advice);
    std::map<std::string, Dimensions> shapes;
    for (const auto& [entry, original] : version_->tensors) shapes.emplace(entry.name, entry.shape);
    const LocalModel model = intact_model_in(config.parent_path()).value_or(LocalModel());
    for (const auto& [shard, names] : model.shards) {
      const auto header = safetensors::read_header(model.folder / shard);
      if (!header) continue;
      for (const auto& [name, dtype, shape, bytes] : header->entries) {
        // A version has packed 6-bit values as plain bytes.
        if (shapes.contains(name) && shapes.at(name) != shape && !dtype.starts_with("F6"))
          refuse("{} is for another shape of {}{}", config.string(), in_quotes(name), advice);
      }
    }
  }

  void plan_whole_folder() {
    std::vector<fs::path> replaced;
    std::vector<fs::path> paths;
    for (const auto& [path, file] : files_) {
      plan_.published.push_back(file);
      paths.push_back(output_ / replaced.emplace_back(path));
    }
    plan_.folders = folders_in(version_->frame->layout().files);
    if (!files_.contains(kConfig) && status_of(local_config())) check_local_config(local_config());
    for (const char* const name : kLoaderNames) {
      if (status_of(output_ / name) && !is_loadable())
        throw StaleWeightsError(stale_weights_text(output_ / name));
    }
    for (const auto& [path, is_other_layout] : find_stale_weights(paths)) {
      if (!is_other_layout) throw StaleWeightsError(stale_weights_text(path));
      removed_.insert(replaced.emplace_back(path.lexically_relative(output_)));
    }
    adopt(versioning::plan_folder(replaced, names_, output_, request_->start));
  }

  void plan_own_shards() {
    plan_shards(Checkpoint(output_, request_->start, true));
    const std::set<std::size_t> placed = plan_.entries();
    const auto is_placed = [&](const Segment& segment) { return placed.contains(segment.entry); };
    const auto is_local = [&](const fs::path& file) {
      return status_of(output_ / file) || std::ranges::count(plan_.copied, file) > 0;
    };
    PathSet own = companions_of({kConfig, "tokenizer.json"});
    std::erase_if(own, std::not_fn(is_local));
    for (const auto& [path, file] : files_) {
      if (plan_.shards.contains(output_ / path) || std::ranges::any_of(file->segments, is_placed))
        continue;
      if (versioning::is_shard_index(path) || path.filename() == "adapter_config.json") continue;
      // A model with other tensors than the published one keeps its configuration and tokenizer.
      const bool is_taken =
          versioning::has_tensor_extension(path.native())
              ? is_local(path) || !versioning::is_named_like_model(path)
              : !is_adapted_ || !(is_local(path) || is_among(path, companions_of(own)));
      if (is_taken && path == kConfig && version_->is_readable &&
          configured(true) != configured(false))
        refuse("{} names other weights than the version's", local_config().string());
      if (is_taken) plan_.published.push_back(file);
    }
  }

  /// Keeps files of the output and of `start` from mixing with the configuration and the tokenizer
  /// that the folder gets.
  void exclude_overriding_files() {
    PathSet written;
    for (const LayoutFile* const file : plan_.published) written.insert(file->path);
    PathSet companions = is_adapted_ ? PathSet() : companions_of(written);
    removed_.merge(present_in(output_, companions));
    if (status_of(output_ / "tokenizer_config.json"))
      companions.merge(companions_of(present_in(output_, companions_of({"tokenizer.json"}))));
    for (const fs::path& file : std::exchange(plan_.copied, {})) {
      if (!written.contains(file))
        (is_among(file, companions) ? plan_.not_copied : plan_.copied).push_back(file);
    }
    std::string names;
    for (const fs::path& file : removed_) {
      if (written.contains(file)) continue;
      plan_.obsolete.push_back(output_ / file);
      names += file.string() + ", ";
    }
    if (!plan_.obsolete.empty() && !request_->may_replace)
      throw StaleWeightsError(plan_.obsolete.front().string() +
                              " is of another version; let -f remove it");
    if (!names.empty())
      plan_.warnings.emplace_back(output_,
                                  "removing " + names + "which would override the version");
  }

  const VersionContent* version_;
  const UpdateRequest* request_;
  fs::path output_;
  bool is_adapted_;  ///< The checkpoint holds other tensors than the version.
  std::vector<std::string> names_;
  std::map<fs::path, const LayoutFile*> files_;  ///< those of a published folder
  PathSet removed_;
  UpdatePlan plan_;
};

}  // namespace

std::set<std::size_t> UpdatePlan::entries() const {
  std::set<std::size_t> all;
  for (const auto& [path, header] : shards) {
    for (const safetensors::Entry& entry : header.entries) {
      if (!kept.contains(entry.name)) all.insert(indices.at(entry.name));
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
