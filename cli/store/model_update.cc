#include "store/model_update.h"

#include <algorithm>
#include <map>

#include <fmt/format.h>

#include "formats/restored_file.h"
#include "gradwire/checkpoint.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/progress.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

std::map<std::string, std::size_t> tensor_indices(const FrameFile& frame) {
  std::map<std::string, std::size_t> indices;
  for (std::size_t i = 0; i < frame.tensor_count(); ++i) indices.emplace(frame.info(i).name, i);
  return indices;
}

versioning::CheckpointPlan plan_update(const FrameFile& frame,
                                       const versioning::Checkpoint& checkpoint) {
  std::vector<versioning::OfferedTensor> version;
  for (std::size_t i = 0; i < frame.tensor_count(); ++i) {
    const TensorInfo& info = frame.info(i);
    version.push_back({
        .entry = safetensors::entry_for(info.name, info.dtype, info.shape),
        .original = frame.original(i),
    });
  }
  try {
    return checkpoint.plan(version);
  } catch (const versioning::StaleWeightsError& error) {
    fail(ErrorKind::io, error.what());  // Every command has this exit code for a file in the way.
  }
}

void print_plan(const versioning::CheckpointPlan& plan, const fs::path& from, bool is_quiet) {
  for (const auto& [path, text] : plan.warnings) report(path, "warning: " + text);
  if (!plan.unplaced.empty()) {
    report("", fmt::format("warning: the model has no place for {} of the version's tensors, such "
                           "as {}; they are left out",
                           plan.unplaced.size(), in_quotes(plan.unplaced.front())));
  }
  if (is_quiet) return;
  for (const fs::path& file : plan.not_copied)
    print(fmt::format("{}: not copied\n", printable((from / file).native())));
}

}  // namespace

bool is_checkpoint_file(const FrameFile& frame, const std::string& from,
                        const std::string& output) {
  const auto indices = tensor_indices(frame);
  return std::ranges::any_of(versioning::Checkpoint(output, from, false).names(),
                             [&](const std::string& name) { return indices.contains(name); });
}

std::optional<std::string> lost_tensor(const FrameFile& frame, const std::string& output) {
  const auto indices = tensor_indices(frame);
  for (const std::string& name : versioning::Checkpoint(output, {}, false).names()) {
    if (!indices.contains(name)) return name;
  }
  return std::nullopt;
}

void update_model(const FrameFile& frame, const std::string& from, const OutputFlags& flags) {
  const bool is_folder = names_folder(flags.output);
  frame.check_references();
  frame.check_budget();
  const versioning::CheckpointPlan plan = plan_update(frame, {flags.output, from, is_folder});
  print_plan(plan, from, flags.quiet);
  OutputFolder root(flags.output, {}, flags.force);
  OutputBatch batch(flags.output);
  for (const fs::path& file : plan.copied) {
    OutputFile output({.path = root.prepare(file), .batch = &batch});
    output.write(InputBytes(from / file).bytes());
    output.commit();
  }
  const auto indices = tensor_indices(frame);
  Progress progress(flags.output, frame.data_bytes());
  Bytes data;
  for (const auto& [path, header] : plan.shards) {
    OutputFile output({
        .path = is_folder ? root.prepare(path.filename()) : flags.output,
        .overwrite = flags.force,
        .follows_link = !is_folder,
        .keeps_same = true,
        .batch = is_folder ? &batch : nullptr,
    });
    output.write(header.bytes);
    for (const safetensors::Entry& entry : header.entries) {
      frame.read(indices.at(entry.name), data);
      output.write(data);
      progress.advance(data.size());
    }
    output.commit();
    print_written(output, flags.quiet);
  }
  batch.commit();
}

}  // namespace gradwire::cli
