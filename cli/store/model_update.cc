#include "store/model_update.h"

#include <algorithm>
#include <filesystem>
#include <functional>
#include <map>
#include <set>

#include <fmt/format.h>

#include "formats/restored_file.h"
#include "gradwire/model_folder.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/progress.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;
using versioning::LocalModel;

constexpr std::string_view kStructureName = "gradwire:structure";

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

  /// Keeps the shard's header. One that is missing or damaged gets a new one.
  ShardPlan plan(const fs::path& path, const std::vector<std::string>& listed) {
    if (!fs::exists(path)) return plan_anew(path, listed);
    const InputBytes input(path);
    Source source;
    try {
      source = read_safetensors(input.bytes());
    } catch (const Error& error) {
      if (error.kind() == ErrorKind::truncated || error.kind() == ErrorKind::corrupt)
        return plan_anew(path, listed);
      fail(error.kind(), fmt::format("{}: {}", path.string(), error.what()));
    }
    ShardPlan shard{.name = path.filename(), .header = {}, .entries = {}};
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
      if (!taken_.contains(frame_->original(index)) && name != kStructureName)
        names.push_back(name);
    }
    if (names.empty()) return;
    report("", fmt::format("warning: the model has no place for {} of the version's tensors, such "
                           "as {}; they are left out",
                           names.size(), in_quotes(names.front())));
  }

 private:
  ShardPlan plan_anew(const fs::path& path, std::vector<std::string> names) {
    if (names.empty()) {
      report(path, "warning: its header is damaged, so it gets all tensors of the version");
      for (const auto& [name, index] : by_name_) {
        if (name != kStructureName) names.push_back(name);
      }
    }
    ShardPlan shard{.name = path.filename(), .header = {}, .entries = {}};
    for (const std::string& name : names) shard.entries.push_back(take(name, path));
    // With wider elements first, each tensor begins at a multiple of its element's size.
    std::ranges::stable_sort(shard.entries, std::greater<>(), [&](std::size_t entry) {
      return element_size(frame_->info(entry).dtype);
    });
    std::vector<TensorInfo> tensors;
    tensors.reserve(shard.entries.size());
    for (const std::size_t entry : shard.entries) tensors.push_back(frame_->info(entry));
    shard.header = safetensors_header(tensors, R"({"format":"pt"})");
    return shard;
  }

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

/// Copies what the output lacks, except for other weights, which would be those of an old version.
void copy_other_files(const std::string& from, const LocalModel& model, const OutputFlags& flags,
                      OutputFolder& root, OutputBatch& batch) {
  const InputSet inputs = find_inputs({from}, Select::all, flags.output);
  if (inputs.exit_code != kExitOk) fail(ErrorKind::io, fmt::format("cannot copy {}", from));
  for (const InputFile& file : inputs.files) {
    if (is_hidden(file.below) || model.shards.contains(file.below) ||
        fs::exists(fs::path(flags.output) / file.below))
      continue;
    if (model.is_other_weights(file.below)) {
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
  std::optional<LocalModel> model = versioning::find_local_model(flags.output);
  if (!model) model = versioning::find_local_model(from);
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
  if (const auto adapter = model->adapter_in(flags.output)) {
    fail(ErrorKind::io, fmt::format("{} belongs to another version, and would be loaded with the "
                                    "new weights; remove it, or choose another -o",
                                    adapter->string()));
  }
  planner.warn_of_left_out();
  for (const fs::path& path : model->other_safetensors_in(flags.output))
    report(path, "warning: is no shard of the model, so it keeps its old values");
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
