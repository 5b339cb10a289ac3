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
#include "io/weight_names.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

std::vector<std::string> tensor_names(const FrameFile& frame) {
  std::vector<std::string> names(frame.tensor_count());
  for (std::size_t i = 0; i < names.size(); ++i) names[i] = frame.info(i).name;
  return names;
}

/// The tensors of a version under the names that a checkpoint has for them.
struct MatchedVersion {
  std::vector<versioning::OfferedTensor> tensors;
  std::map<std::string, std::size_t> indices;
};

MatchedVersion match_version(const FrameFile& frame, const versioning::Checkpoint& checkpoint) {
  const auto names = versioning::match_names(tensor_names(frame), checkpoint.names());
  MatchedVersion version;
  for (std::size_t i = 0; i < frame.tensor_count(); ++i) {
    const TensorInfo& info = frame.info(i);
    version.indices.emplace(names.at(info.name), i);
    version.tensors.push_back({
        .entry = safetensors::entry_for(names.at(info.name), info.dtype, info.shape),
        .original = frame.original(i),
    });
  }
  return version;
}

void write_shards(const FrameFile& frame, const MatchedVersion& version,
                  const versioning::CheckpointPlan& plan, const OutputFlags& flags,
                  const std::function<Destination(const std::string&)>& locate) {
  Progress progress(flags.output, frame.data_bytes());
  Bytes data;
  for (const auto& [path, header] : plan.shards) {
    OutputFile output(locate(path.filename()));
    output.write(header.bytes);
    for (const safetensors::Entry& entry : header.entries) {
      if (plan.kept.contains(entry.name)) {
        const auto& [file, offset] = plan.kept.at(entry.name);
        const InputBytes old(file);
        if (old.bytes().size() < offset + entry.bytes) throw InputChanged(file);
        output.write(old.bytes().subspan(offset, entry.bytes));
        continue;
      }
      frame.read(version.indices.at(entry.name), data);
      output.write(data);
      progress.advance(data.size());
    }
    output.commit();
    print_written(output, flags.quiet);
  }
}

versioning::CheckpointPlan plan_published_folder(const FrameFile& frame, const fs::path& from,
                                                 const fs::path& output) {
  std::vector<fs::path> files;
  std::vector<fs::path> paths;
  for (const LayoutFile& file : frame.layout().files) {
    if (!file.is_folder && !file.path.empty())
      paths.push_back(output / files.emplace_back(file.path));
  }
  check_no_stale_weights(paths);
  return versioning::plan_folder(files, tensor_names(frame), output, from);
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

void copy_side_file(const fs::path& source, const Destination& destination) try {
  OutputFile output(destination);
  output.write(InputBytes(source).bytes());
  output.commit();
} catch (const Error& error) {
  fail(error.kind(), fmt::format("cannot copy {}: {}", source.string(), error.what()));
}

void write_locked_folder(const FrameFile& frame, const std::string& from, const OutputFlags& flags,
                         OutputFolder& root) try {
  MatchedVersion version;
  versioning::CheckpointPlan plan;
  if (holds_folder(frame)) {
    plan = plan_published_folder(frame, from, flags.output);
  } else {
    const versioning::Checkpoint checkpoint(flags.output, from, true);
    version = match_version(frame, checkpoint);
    plan = checkpoint.plan(version.tensors, false, true);
  }
  print_plan(plan, from, flags.quiet);
  if (!plan.access_like.empty()) root.inherit_access();
  OutputBatch batch(flags.output);
  const auto locate = [&](const std::string& file) -> Destination {
    return {
        .path = root.prepare(file),
        .overwrite = flags.force,
        .keeps_same = true,
        .batch = &batch,
        .access_like = plan.access_like,
    };
  };
  for (const fs::path& file : plan.copied) copy_side_file(from / file, locate(file));
  write_shards(frame, version, plan, flags, locate);
  write_folder_files(frame, locate, flags.quiet);
  root.create_empty();
  for (const fs::path& path : plan.obsolete) batch.files().add_obsolete(path);
  for (const auto& [path, text] : batch.files().spare_mounted()) report(path, "warning: " + text);
  batch.commit();
} catch (const versioning::StaleWeightsError& error) {
  fail(ErrorKind::io, error.what());  // Every command has this exit code for a file in the way.
}

}  // namespace

bool is_checkpoint_file(const FrameFile& frame, const std::string& from,
                        const std::string& output) {
  const versioning::Checkpoint checkpoint(output, from, false);
  const auto indices = match_version(frame, checkpoint).indices;
  return std::ranges::any_of(checkpoint.names(),
                             [&](const std::string& name) { return indices.contains(name); });
}

std::optional<std::string> lost_tensor(const FrameFile& frame, const std::string& output) {
  const versioning::Checkpoint checkpoint(output, {}, false);
  return checkpoint.lost_tensor(match_version(frame, checkpoint).tensors);
}

void update_file(const FrameFile& frame, const std::string& from, const OutputFlags& flags) {
  frame.check_references();
  frame.check_budget();
  const versioning::Checkpoint checkpoint(flags.output, from, false);
  const MatchedVersion version = match_version(frame, checkpoint);
  const versioning::CheckpointPlan plan = checkpoint.plan(version.tensors, false, true);
  print_plan(plan, from, flags.quiet);
  write_shards(frame, version, plan, flags, [&](const std::string&) -> Destination {
    return {
        .path = flags.output,
        .overwrite = flags.force,
        .follows_link = true,
        .keeps_same = true,
    };
  });
}

void update_folder(const FrameFile& frame, const std::string& from, const OutputFlags& flags,
                   OutputLock& lock) {
  frame.check_references();
  frame.check_budget();
  // A new folder is created with the version's permissions, or else by the lock, which removes it
  // after a failure. A read-only one can have a lock file only while `root` keeps it writable.
  if (!holds_folder(frame)) lock.acquire();
  OutputFolder root(flags.output, folders_in(frame.layout().files), flags.force);
  root.prepare(".");
  lock.acquire();
  try {
    write_locked_folder(frame, from, flags, root);
  } catch (...) {
    lock.release();
    throw;
  }
  lock.release();
  root.finish();
}

}  // namespace gradwire::cli
