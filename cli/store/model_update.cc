#include "store/model_update.h"

#include <filesystem>
#include <map>
#include <set>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "formats/model_files.h"
#include "formats/restored_file.h"
#include "formats/shards.h"
#include "io/errors.h"
#include "io/progress.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

struct LocalModel {
  fs::path folder;
  std::string index;  ///< its file name, if there is one
  /// By file name, the tensors that the index lists.
  std::map<std::string, std::vector<std::string>> shards;
};

LocalModel read_model_index(const fs::path& folder, const std::string& name) {
  LocalModel model{.folder = folder, .index = name, .shards = {}};
  const InputBytes input(folder / name);
  const auto index = nlohmann::json::parse(std::string(as_text(input.bytes())), nullptr, false);
  if (!index.contains("weight_map") || !index["weight_map"].is_object())
    fail(ErrorKind::corrupt, fmt::format("{} is not a shard index", (folder / name).string()));
  for (const auto& [tensor, shard] : index["weight_map"].items()) {
    const std::string file = shard.is_string() ? shard.get<std::string>() : "";
    if (fs::path(file).filename() != file || !has_extension(file, ".safetensors")) {
      fail(ErrorKind::unsupported,
           fmt::format("{} lists {}, which is no .safetensors file beside it",
                       (folder / name).string(), in_quotes(file)));
    }
    model.shards[file].push_back(tensor);
  }
  return model;
}

/// The file that config.json tells Transformers to load, or an empty string.
std::string configured_weights(const fs::path& folder) {
  if (!fs::is_regular_file(folder / "config.json")) return "";
  const InputBytes input(folder / "config.json");
  const auto config = nlohmann::json::parse(std::string(as_text(input.bytes())), nullptr, false);
  const auto name = config.find("transformers_weights");
  return name != config.end() && name->is_string() ? name->get<std::string>() : "";
}

std::optional<LocalModel> find_local_model(const fs::path& folder) {
  if (folder.empty()) return std::nullopt;
  if (const std::string name = configured_weights(folder);
      !name.empty() && fs::exists(folder / name)) {
    const bool is_beside = fs::path(name).filename() == name;
    if (is_beside && name.ends_with(".safetensors.index.json"))
      return read_model_index(folder, name);
    if (is_beside && name.ends_with(".safetensors"))
      return LocalModel{.folder = folder, .index = "", .shards = {{name, {}}}};
    fail(ErrorKind::unsupported,
         fmt::format("{} names the weights {}, which is no .safetensors file beside it",
                     (folder / "config.json").string(), in_quotes(name)));
  }
  for (const std::string stem : {"model", "diffusion_pytorch_model", "adapter_model"}) {
    const std::string name = stem + ".safetensors";
    if (fs::exists(folder / name))
      return LocalModel{.folder = folder, .index = "", .shards = {{name, {}}}};
    if (fs::exists(folder / (name + ".index.json")))
      return read_model_index(folder, name + ".index.json");
  }
  return std::nullopt;
}

struct ShardPlan {
  std::string name;
  Bytes header;
  std::vector<std::size_t> entries;  ///< of the version, in the order of the file
};

class ShardPlanner {
 public:
  explicit ShardPlanner(const FrameFile& frame) : frame_(&frame) {
    for (std::size_t i = 0; i < frame.tensor_count(); ++i) by_name_.emplace(frame.info(i).name, i);
  }

  /// Keeps the shard's header. One that an interruption has removed gets a new one.
  ShardPlan plan(const fs::path& path, const std::vector<std::string>& listed) {
    ShardPlan shard{.name = path.filename(), .header = {}, .entries = {}};
    if (!fs::exists(path)) {
      std::vector<TensorInfo> tensors;
      tensors.reserve(listed.size());
      for (const std::string& name : listed)
        tensors.push_back(frame_->info(shard.entries.emplace_back(take(name, path))));
      shard.header = safetensors_header(tensors, R"({"format":"pt"})");
      return shard;
    }
    const InputBytes input(path);
    Source source;
    try {
      source = read_safetensors(input.bytes());
    } catch (const Error& error) {
      fail(error.kind(), fmt::format("{}: {}", path.string(), error.what()));
    }
    shard.header.assign(source.header.begin(), source.header.end());
    for (const SourceTensor& tensor : source.tensors) {
      const TensorInfo& info = frame_->info(shard.entries.emplace_back(take(tensor.name, path)));
      if (info.dtype == tensor.dtype && info.shape == tensor.shape) continue;
      fail(ErrorKind::invalid_argument,
           fmt::format("tensor {} is {} of {} in {}, but {} of {} in the version",
                       in_quotes(tensor.name), shape_text(tensor.shape), dtype_name(tensor.dtype),
                       path.string(), shape_text(info.shape), dtype_name(info.dtype)));
    }
    return shard;
  }

  /// Tied tensors, which checkpoints store once, and the description of nested state do not count.
  void warn_of_left_out() const {
    std::vector<std::string> names;
    for (const auto& [name, index] : by_name_) {
      if (!taken_.contains(frame_->original(index)) && name != "gradwire:structure")
        names.push_back(name);
    }
    if (names.empty()) return;
    report("", fmt::format("warning: the model has no place for {} of the version's tensors, such "
                           "as {}; they are left out",
                           names.size(), in_quotes(names.front())));
  }

 private:
  std::size_t take(const std::string& name, const fs::path& path) {
    const auto found = by_name_.find(name);
    if (found == by_name_.end()) {
      fail(ErrorKind::invalid_argument,
           fmt::format("the version lacks tensor {} of {}, which would keep its old values; "
                       "publish the whole model under the names of the checkpoint",
                       in_quotes(name), path.string()));
    }
    taken_.insert(frame_->original(found->second));
    return found->second;
  }

  const FrameFile* frame_;
  std::map<std::string, std::size_t> by_name_;
  std::set<std::size_t> taken_;
};

bool is_adapter(const LocalModel& model) {
  return !model.shards.empty() && model.shards.begin()->first.starts_with("adapter_model");
}

/// With PEFT installed, Transformers would add the adapter to weights that may include it already.
void check_no_adapter(const fs::path& folder) {
  for (const char* const name : {"adapter_model.safetensors", "adapter_model.bin"}) {
    if (!fs::exists(folder / name) || !fs::exists(folder / "adapter_config.json")) continue;
    fail(ErrorKind::io, fmt::format("{} belongs to another version, and would be loaded with the "
                                    "new weights; remove it, or choose another -o",
                                    (folder / name).string()));
  }
}

/// Some servers load another file than Transformers does, such as consolidated.safetensors.
void warn_of_other_weights(const fs::path& folder, const LocalModel& model) {
  std::error_code error;  // the folder may not exist yet
  for (const fs::path& path : fs::directory_iterator(folder, error)) {
    const std::string name = path.filename();
    if (has_extension(name, ".safetensors") && !is_hidden(name) && !model.shards.contains(name))
      report(path, "warning: is no shard of the model, so it keeps its old values");
  }
}

/// Copies what the output lacks, except for other weights, which would be those of an old version.
void copy_other_files(const std::string& from, const LocalModel& model, const OutputFlags& flags,
                      OutputFolder& root, OutputBatch& batch) {
  const InputSet inputs = find_inputs({from}, Select::all, flags.output);
  if (inputs.exit_code != kExitOk) fail(ErrorKind::io, fmt::format("cannot copy {}", from));
  for (const InputFile& file : inputs.files) {
    if (is_hidden(file.below) || model.shards.contains(file.below) ||
        fs::exists(fs::path(flags.output) / file.below))
      continue;
    if (has_tensor_extension(file.path) || is_unparsed_model(file.path) ||
        (file.below == "adapter_config.json" && !is_adapter(model)) ||
        (is_shard_index(file.path) && file.below != model.index)) {
      if (!flags.quiet) print(fmt::format("{}: not copied\n", printable(file.path)));
      continue;
    }
    OutputFile output({.path = root.prepare(file.below), .batch = &batch});
    output.write(InputBytes(file.path).bytes());
    output.commit();
  }
}

}  // namespace

void update_model(const FrameFile& frame, const std::string& from, const OutputFlags& flags) {
  std::optional<LocalModel> model = find_local_model(flags.output);
  if (!model) model = find_local_model(from);
  if (!model) {
    fail(ErrorKind::invalid_argument,
         "this version was not published as a folder; give a file name with -o, or with -o or "
         "--from a folder that has the model in .safetensors files");
  }
  frame.check_references();
  frame.check_budget();
  ShardPlanner planner(frame);
  std::vector<ShardPlan> shards;
  shards.reserve(model->shards.size());
  for (const auto& [name, listed] : model->shards)
    shards.push_back(planner.plan(model->folder / name, listed));
  if (!is_adapter(*model)) check_no_adapter(flags.output);
  planner.warn_of_left_out();
  warn_of_other_weights(flags.output, *model);
  OutputFolder root(flags.output, {}, flags.force);
  OutputBatch batch;
  if (names_folder(from) && !is_same_file(from, flags.output))
    copy_other_files(from, *model, flags, root, batch);
  Progress progress(flags.output, frame.data_bytes());
  Bytes data;
  for (const ShardPlan& shard : shards) {
    OutputFile output({
        .path = root.prepare(shard.name),
        .overwrite = flags.force,
        .keeps_same = true,
        .batch = &batch,
    });
    output.write(shard.header);
    for (const std::size_t entry : shard.entries) {
      frame.read(entry, data);
      output.write(data);
      progress.advance(data.size());
    }
    output.commit();
    print_written(output, flags.quiet);
  }
  batch.commit();
}

}  // namespace gradwire::cli
