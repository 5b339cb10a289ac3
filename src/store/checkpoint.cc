#include "gradwire/checkpoint.h"

#include <algorithm>
#include <deque>
#include <set>

#include "base/fail.h"
#include "store/side_files.h"
#include "store/tensor_names.h"

namespace gradwire::versioning {
namespace {

namespace fs = std::filesystem;

/// This tensor describes nested state, and needs no place.
constexpr std::string_view kStructureName = "gradwire:structure";

std::string dtype_and_shape(const safetensors::Entry& entry) {
  return formatted("{} of shape [{}]", entry.dtype, joined(entry.shape, ", "));
}

/// A version has the plain bytes of packed values that gradwire has no dtype for.
bool fits_entry(const safetensors::Entry& offered, const safetensors::Entry& held) {
  const bool is_packed = held.dtype.starts_with("F6") || held.dtype == "F4";
  return (offered.dtype == held.dtype && offered.shape == held.shape) ||
         (is_packed && offered == safetensors::entry_for(held.name, DType::u8, {held.bytes}));
}

bool is_optional_tensor(const safetensors::Entry& entry) {
  return is_legacy_buffer(entry) || is_pretraining_head(entry.name);
}

}  // namespace

class Checkpoint::Planner {
 public:
  Planner(const Checkpoint& checkpoint, const std::vector<OfferedTensor>& version, bool may_keep)
      : checkpoint_(&checkpoint), may_keep_(may_keep) {
    for (const OfferedTensor& tensor : version) offered_.emplace(tensor.entry.name, &tensor);
    std::set<std::size_t> placed;
    for (const std::string& name : checkpoint.names()) {
      if (offered_.contains(name)) placed.insert(offered_.at(name)->original);
    }
    for (const OfferedTensor& tensor : version) {
      if (!placed.contains(tensor.original) && tensor.entry.name != kStructureName)
        plan_.unplaced.push_back(tensor.entry.name);
    }
  }

  /// `old` is null if the shard is missing or damaged.
  void add_shard(const fs::path& source, const safetensors::Header* old,
                 std::vector<std::string> names, bool is_subset) {
    const bool is_folder = checkpoint_->is_folder_;
    source_ = source;
    target_ = is_folder ? checkpoint_->output_ / source.filename() : checkpoint_->output_;
    const bool has_header = old != nullptr;
    if (names.empty() && !(is_folder && has_header)) {
      if (is_folder) warn("its header is damaged, so it gets all tensors of the version");
      names = std::exchange(plan_.unplaced, {});
    } else if (!is_folder && !is_subset && !plan_.unplaced.empty()) {
      warn(formatted("it gains tensors such as '{}'", plan_.unplaced.front()));
      std::ranges::move(std::exchange(plan_.unplaced, {}), std::back_inserter(names));
    }
    if (may_keep_) keep_optional_tensors(old, names);
    const std::vector<safetensors::Entry> entries = entries_of(names);
    if (!has_header) {
      plan_.shards[target_] = safetensors::make_aligned_header(entries, {{"format", "pt"}});
    } else if (can_keep(*old) && entries.size() == old->entries.size()) {
      plan_.shards[target_] = *old;
    } else {
      plan_.shards[target_] = safetensors::make_aligned_header(entries, old->metadata);
    }
  }

  /// A file beside the model, such as a value head, takes the tensors that the model has no place
  /// for.
  void add_heads(const fs::path& folder) {
    for (const fs::path& path : checkpoint_->model_.other_safetensors_in(folder)) {
      if (plan_.unplaced.empty()) return;
      const std::optional<safetensors::Header> header = safetensors::read_header(path);
      if (!header || plan_.shards.contains(checkpoint_->output_ / path.filename())) continue;
      std::vector<std::string> names;
      std::vector<std::string> unplaced = plan_.unplaced;
      for (const safetensors::Entry& entry : header->entries) {
        if (std::erase(unplaced, entry.name) > 0) names.push_back(entry.name);
      }
      if (names.empty() || names.size() < header->entries.size()) continue;
      plan_.unplaced = unplaced;
      add_shard(path, &*header, names, true);
    }
  }

  CheckpointPlan finish() { return std::move(plan_); }

 private:
  void warn(const std::string& text) { plan_.warnings.emplace_back(target_, text); }

  /// Offers the shard's own values for them, or drops them from `names` if those are lost.
  void keep_optional_tensors(const safetensors::Header* header, std::vector<std::string>& names) {
    std::vector<safetensors::Entry> entries;
    for (const std::string& name : names) entries.emplace_back().name = name;
    const bool has_offsets = header != nullptr && !header->bytes.empty();
    std::uint64_t end = has_offsets ? header->bytes.size() : 0;
    std::vector<std::string> heads;
    for (const safetensors::Entry& entry : header != nullptr ? header->entries : entries) {
      end += entry.bytes;
      if (offered_.contains(entry.name) || !is_optional_tensor(entry)) continue;
      if (!has_offsets || end < entry.bytes || end > fs::file_size(source_)) {
        warn(
            formatted("it loses tensor '{}', which is damaged and not in the version", entry.name));
        std::erase(names, entry.name);
        continue;
      }
      plan_.kept[entry.name] = {source_, end - entry.bytes};
      offered_[entry.name] = &kept_.emplace_back(OfferedTensor{.entry = entry});
      if (!is_legacy_buffer(entry)) heads.push_back(entry.name);
    }
    if (!heads.empty())
      warn(formatted("the version lacks {}, so the old values stay", joined(heads, ", ")));
  }

  std::vector<safetensors::Entry> entries_of(const std::vector<std::string>& names) {
    std::vector<safetensors::Entry> entries;
    std::string problem;
    for (const std::string& name : names) {
      if (offered_.contains(name)) {
        entries.push_back(offered_.at(name)->entry);
      } else if (problem.empty() && name != kStructureName) {
        problem = formatted("the version lacks tensor '{}' of {}", name, source_.string());
      }
    }
    if (problem.empty()) return entries;
    if (checkpoint_->is_folder_ || source_ == target_) {
      fail(ErrorKind::invalid_argument,
           "{}; publish the whole model under the names of the checkpoint, map them with a "
           "subscriber's rename=, or write a new file",
           problem);
    }
    warn(problem);
    return entries;
  }

  bool can_keep(const safetensors::Header& header) {
    bool is_valid = !header.bytes.empty();
    for (const safetensors::Entry& held : header.entries) {
      const auto found = offered_.find(held.name);
      is_valid = is_valid && found != offered_.end() && found->second->entry.bytes == held.bytes;
      if (found == offered_.end() || held.name == kStructureName ||
          fits_entry(found->second->entry, held))
        continue;
      const std::string problem =
          formatted("tensor '{}' is {} in {}, but {} in the version", held.name,
                    dtype_and_shape(held), source_.string(), dtype_and_shape(found->second->entry));
      if (checkpoint_->is_folder_)
        fail(ErrorKind::invalid_argument, "{}; a publisher's dtype= can cast it", problem);
      warn(problem);
      return false;
    }
    return is_valid;
  }

  const Checkpoint* checkpoint_;
  bool may_keep_;
  std::deque<OfferedTensor> kept_;
  std::map<std::string, const OfferedTensor*> offered_;
  fs::path source_, target_;  ///< They belong to the shard that is being added.
  CheckpointPlan plan_;
};

Checkpoint::Checkpoint(fs::path output, fs::path start, bool is_folder)
    : output_(std::move(output)), start_(std::move(start)), is_folder_(is_folder) {
  if (is_folder) {
    std::optional<LocalModel> found = find_local_model(output_);
    if (!found) found = find_local_model(start_);
    if (!found) {
      fail(ErrorKind::invalid_argument,
           "{} is neither named .safetensors nor a folder that has the model in .safetensors "
           "files; to create a folder, name such a folder with --from or start=",
           output_.string());
    }
    model_ = std::move(*found);
  } else {
    std::error_code error;
    const fs::path& file = fs::exists(output_, error) || error ? output_ : start_;
    model_.folder = file.parent_path();
    model_.shards.try_emplace(file.filename());
  }
  for (auto& [file, names] : model_.shards) {
    std::optional<safetensors::Header> header = safetensors::read_header(model_.folder / file);
    if (!header) continue;
    names.clear();
    for (const safetensors::Entry& entry : header->entries) names.push_back(entry.name);
    headers_.emplace(file, std::move(*header));
  }
}

std::vector<std::string> Checkpoint::names() const {
  std::vector<std::string> all;
  for (const auto& [file, names] : model_.shards) all.insert(all.end(), names.begin(), names.end());
  return all;
}

CheckpointPlan Checkpoint::plan(const std::vector<OfferedTensor>& version, bool is_subset,
                                bool may_keep) const try {
  Planner planner(*this, version, may_keep);
  for (const auto& [file, names] : model_.shards) {
    planner.add_shard(model_.folder / file, headers_.contains(file) ? &headers_.at(file) : nullptr,
                      names, is_subset);
  }
  if (!is_folder_) return planner.finish();
  planner.add_heads(output_);
  planner.add_heads(start_);
  CheckpointPlan result = planner.finish();
  plan_side_files(model_, output_, start_, result);
  return result;
} catch (const fs::filesystem_error& error) {
  fail(ErrorKind::io, "cannot update {}: {}", output_.string(), error.what());
}

std::optional<std::string> Checkpoint::lost_tensor(
    const std::vector<OfferedTensor>& version) const {
  std::set<std::string> offered;
  for (const OfferedTensor& tensor : version) offered.insert(tensor.entry.name);
  for (const auto& [file, header] : headers_) {
    for (const safetensors::Entry& entry : header.entries) {
      if (!offered.contains(entry.name) && !is_optional_tensor(entry)) return entry.name;
    }
  }
  return std::nullopt;
}

}  // namespace gradwire::versioning
