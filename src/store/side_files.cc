#include "store/side_files.h"

#include <algorithm>
#include <set>

#include "base/fail.h"

namespace gradwire::versioning {
namespace {

namespace fs = std::filesystem;

/// A larger file of tensors may well be the old weights in a format that is not read here.
constexpr std::uintmax_t kMaxSideFileBytes = std::uintmax_t{64} << 20U;

bool starts_with_any(const fs::path& path, std::initializer_list<std::string_view> prefixes) {
  return std::ranges::any_of(prefixes, [&](auto text) { return path.native().starts_with(text); });
}

/// Tells another form of the model, or its training state, from a table or a module that it needs.
bool is_old_model(const fs::path& folder, const fs::path& relative,
                  const std::set<std::string>& tensors) {
  if (!has_tensor_extension(relative.native()) ||
      starts_with_any(relative, {"model.", "model-", "pytorch_model", "diffusion_pytorch_model"}) ||
      starts_with_any(relative, {"adapter_model", "checkpoint-", "global_step"}) ||
      starts_with_any(relative.filename(), {"consolidated", "optimizer", "scheduler", "rng_state"}))
    return true;
  const std::optional<safetensors::Header> header = safetensors::read_header(folder / relative);
  return header && std::ranges::any_of(header->entries, [&](const safetensors::Entry& entry) {
           return tensors.contains(entry.name);
         });
}

/// Lists all but folders and hidden files. It follows links, except into `output` or in a circle.
std::set<fs::path> visible_files(const fs::path& folder, const fs::path& output) {
  std::set<fs::path> files;
  std::vector<std::string> parents = {fs::canonical(folder) / ""};
  std::error_code error;
  for (fs::recursive_directory_iterator at(folder, fs::directory_options::follow_directory_symlink);
       at != fs::recursive_directory_iterator(); ++at) {
    bool is_entered = false;
    const bool is_hidden = starts_with_any(at->path().filename(), {"."});
    if (!is_hidden && !at->is_directory(error)) {
      files.insert(at->path().lexically_relative(folder));
    } else if (!is_hidden && !fs::equivalent(*at, output, error)) {
      const std::string real = fs::canonical(*at) / "";
      parents.resize(at.depth() + 1);
      is_entered = std::ranges::none_of(parents, [&](auto& up) { return up.starts_with(real); });
      parents.push_back(real);
    }
    if (!is_entered) at.disable_recursion_pending();
  }
  return files;
}

}  // namespace

void plan_side_files(const LocalModel& model, const fs::path& output, const fs::path& start,
                     CheckpointPlan& plan) try {
  if (const auto adapter = model.adapter_in(output)) {
    throw StaleWeightsError(adapter->string() +
                            " belongs to another version, and would be loaded with the new "
                            "weights; remove it, or write a new folder with --from or start=");
  }
  std::set<std::string> tensors;
  for (const auto& [path, header] : plan.shards) {
    for (const safetensors::Entry& entry : header.entries) tensors.insert(entry.name);
  }
  std::error_code error;
  for (const fs::path& path : model.other_safetensors_in(output)) {
    if (fs::file_size(path, error) > kMaxSideFileBytes ||
        is_old_model(output, path.filename(), tensors))
      plan.warnings.emplace_back(path, "it is no shard of the model, so it keeps its old values");
  }
  if (!fs::is_directory(start, error) || fs::equivalent(start, output, error)) return;
  for (const fs::path& file : visible_files(start, output)) {
    if (model.shards.contains(file) || fs::exists(output / file, error)) continue;
    const bool has_weights = model.is_other_weights(file);
    if (has_weights && is_old_model(start, file, tensors)) {
      plan.not_copied.push_back(file);
    } else if (!fs::is_regular_file(start / file, error)) {
      plan.not_copied.push_back(file);
      plan.warnings.emplace_back(start / file, "it is no regular file, so it is not copied");
    } else if (has_weights && fs::file_size(start / file) > kMaxSideFileBytes) {
      plan.not_copied.push_back(file);
      plan.warnings.emplace_back(start / file,
                                 "it may hold old weights; copy it yourself if the model needs it");
    } else {
      plan.copied.push_back(file);
    }
  }
} catch (const fs::filesystem_error& error) {
  fail(ErrorKind::io, "cannot copy {}: {}", start.string(), error.what());
}

}  // namespace gradwire::versioning
