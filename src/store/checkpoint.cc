#include "gradwire/checkpoint.h"

#include <algorithm>
#include <set>

#include "base/fail.h"
#include "store/side_files.h"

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

}  // namespace

class Checkpoint::Planner {
 public:
  Planner(const Checkpoint& checkpoint, const std::vector<OfferedTensor>& version)
      : checkpoint_(&checkpoint) {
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

  void add_shard(const std::string& file, std::vector<std::string> names, bool is_subset) {
    const bool is_folder = checkpoint_->is_folder_;
    source_ = checkpoint_->model_.folder / file;
    target_ = is_folder ? checkpoint_->output_ / file : checkpoint_->output_;
    const auto old = checkpoint_->headers_.find(file);
    const bool has_header = old != checkpoint_->headers_.end();
    if (names.empty() && !(is_folder && has_header)) {
      if (is_folder) warn("its header is damaged, so it gets all tensors of the version");
      names = std::exchange(plan_.unplaced, {});
    } else if (!is_folder && !is_subset && !plan_.unplaced.empty()) {
      warn(formatted("it gains tensors such as '{}'", plan_.unplaced.front()));
      std::ranges::move(std::exchange(plan_.unplaced, {}), std::back_inserter(names));
    }
    const std::vector<safetensors::Entry> entries = entries_of(names);
    if (!has_header) {
      plan_.shards[target_] = safetensors::make_aligned_header(entries, {{"format", "pt"}});
    } else if (can_keep(old->second) && entries.size() == old->second.entries.size()) {
      plan_.shards[target_] = old->second;
    } else {
      plan_.shards[target_] = safetensors::make_aligned_header(entries, old->second.metadata);
    }
  }

  CheckpointPlan finish() { return std::move(plan_); }

 private:
  void warn(const std::string& text) { plan_.warnings.emplace_back(target_, text); }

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
    const fs::path& file = fs::exists(output_, error) ? output_ : start_;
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

CheckpointPlan Checkpoint::plan(const std::vector<OfferedTensor>& version, bool is_subset) const {
  Planner planner(*this, version);
  for (const auto& [file, names] : model_.shards) planner.add_shard(file, names, is_subset);
  CheckpointPlan result = planner.finish();
  if (is_folder_) plan_side_files(model_, output_, start_, result);
  return result;
}

}  // namespace gradwire::versioning
