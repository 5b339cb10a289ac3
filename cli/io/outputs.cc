#include "io/outputs.h"

#include <algorithm>
#include <cerrno>
#include <filesystem>
#include <ranges>
#include <unistd.h>
#include <utility>

#include <fmt/format.h>

#include "files/io/output_lock.h"
#include "files/io/weight_names.h"
#include "io/errors.h"
#include "io/file_list.h"
#include "io/move_marker.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

/// From so many on, flushing files together saves time that a user notices.
constexpr std::size_t kManyFiles = 16;

void check_no_writer(const InputFile& input) {
  if (!input.stamp || !has_writer(input.path)) return;
  fail(ErrorKind::io, "another program has it open for writing, so --rm could lose data");
}

/// What a restored file is called depends on its content only if the name has no extension.
fs::path expected_path(const InputFile& input, const std::string& output, Outputs::Kind kind) {
  fs::path path = output.empty() ? fs::path(input.path) : fs::path(output) / input.below;
  if (kind == Outputs::Kind::compressed) return path.replace_filename(compressed_name(input));
  fs::path name = without_gw(fs::path(input.path).filename());
  return path.replace_filename(name.has_extension() ? name : name += ".safetensors");
}

Move move_of(const std::string& folder, const OutputFlags& flags, Outputs::Kind kind) {
  return {.folder = folder, .output = flags.output, .compresses = kind == OutputKind::compressed};
}

/// Throws Error(invalid_argument) if -o names one file for several inputs.
bool is_output_folder(const std::string& output, const InputSet& inputs) {
  if (output.empty()) return false;
  std::error_code error;
  const bool is_new_folder = !inputs.folders.empty() && !is_standard_stream(output) &&
                             !has_extension(output, ".gw") && !fs::exists(output, error);
  if (is_new_folder || names_folder(output)) return true;
  if (inputs.is_one_file || (is_standard_stream(output) && inputs.folders.empty())) return false;
  fail(ErrorKind::invalid_argument,
       fmt::format("-o {}: several inputs need an output folder; end its name with /", output));
}

void remove_input(const InputFile& input) {
  if (::unlink(input.path.c_str()) != 0) fail_errno("cannot remove", errno);
}

}  // namespace

InputSet Outputs::find_remaining(const std::vector<std::string>& arguments,
                                 const OutputFlags& flags, Kind kind) {
  const auto has_begun = [&](const std::string& path) {
    return flags.remove && move_of(path, flags, kind).has_begun();
  };
  InputSet inputs =
      find_inputs(arguments, kind == Kind::compressed ? Select::sources : Select::archives,
                  flags.output, std::ranges::any_of(arguments, has_begun));
  drop_repeated_inputs(inputs, flags.output);
  if (flags.remove && kind == Kind::restored) drop_store_files(inputs);
  const auto is_done = [&](const InputFile& file) {
    std::error_code error;
    fs::path output = expected_path(file, flags.output, kind);
    if (kind == Kind::restored && !fs::exists(output, error)) output.replace_extension();
    return file.is_named && !is_standard_stream(file.path) &&
           !fs::exists(fs::symlink_status(file.path, error)) && fs::is_regular_file(output, error);
  };
  // If no input is there at all, a program may have failed to write it, and the output is old.
  if (!flags.remove || (inputs.roots.empty() && std::ranges::all_of(inputs.files, is_done)))
    return inputs;
  std::erase_if(inputs.files, [&](const InputFile& file) {
    if (!is_done(file)) return false;
    report(file.path, "warning: is gone and its output exists, so it is taken as done");
    inputs.is_resumed = inputs.is_resumed || inputs.roots.empty();
    return true;
  });
  return inputs;
}

Outputs::Outputs(OutputFlags flags, const InputSet& inputs, const Conversion& conversion)
    : flags_(std::move(flags)),
      inputs_(&inputs),
      kind_(conversion.kind),
      check_(flags_, inputs, conversion, is_output_folder(flags_.output, inputs)) {
  if (is_output_folder(flags_.output, inputs)) {
    folder_.emplace(flags_.output, inputs.folders, flags_.force);
    for (const auto& [relative, access] : inputs.folder_access) folder_->limit(relative, access);
  }
  plan_replacement();
}

void Outputs::plan_replacement() {
  std::vector<std::string> roots;
  if (flags_.output.empty()) roots = inputs_->roots;
  if (folder_) roots = {flags_.output};
  for (const std::string& root : roots) {
    if (staging::has_unfinished_update(root)) OutputLock(root, true, false, terminal()).acquire();
  }
  std::vector<fs::path> paths;
  paths.reserve(inputs_->files.size());
  for (const InputFile& input : inputs_->files)
    paths.push_back(expected_path(input, folder_ ? flags_.output : "", kind_));
  const bool is_separate = folder_ && !inputs_->is_in_place;
  if (is_separate && !inputs_->is_resumed) {
    const std::vector<StaleFile> stale = find_stale_weights(paths);
    // After a move, the other version may be the only copy of an earlier input.
    if (!stale.empty()) fail(ErrorKind::io, stale_weights_text(stale.front().path, !flags_.remove));
  }
  const bool has_folder = !inputs_->folders.empty();
  const bool belong_together = flags_.force ? folder_ || has_folder : is_separate && has_folder;
  const auto exists = [](const fs::path& path) { return fs::exists(fs::symlink_status(path)); };
  if (!belong_together || paths.size() < 2 || std::ranges::none_of(paths, exists)) return;
  batches_.try_emplace("", "");
  for (const std::string& root : roots) {
    // Only the subfolders may be writable, and then their files are renamed one by one.
    if (folder_) folder_->prepare(".");
    if (::access(root.c_str(), W_OK) == 0 || (errno != EACCES && errno != EROFS))
      batches_.try_emplace(root, root);
  }
}

OutputBatch* Outputs::batch_for(const std::string& path) {
  for (auto& [root, batch] : std::views::reverse(batches_)) {
    if (path.starts_with((fs::path(root) / "").native())) return &batch;
  }
  return nullptr;
}

void Outputs::commit_batches() {
  for (auto& [root, batch] : batches_) {
    OutputLock lock(root, true, false, terminal());
    if (!root.empty()) lock.acquire();
    batch.commit();
  }
}

Destination Outputs::locate(const InputFile& input, const std::string& name) {
  if (folder_) return {.path = folder_->prepare(fs::path(input.below).replace_filename(name))};
  if (flags_.output.empty() && input.path.starts_with("/dev/") && !input.stamp)
    fail(ErrorKind::invalid_argument, "is a pipe or a device; name the output with -o");
  return destination_of(input, name, flags_.output, false);
}

Access Outputs::access_for(const InputFile& output, const InputFile& source,
                           const InputBytes& content) const {
  Access access = content.access();
  if (folder_) return access &= folder_->beyond(source.folders, output.below);
  return flags_.output.empty() ? access : access &= source.folders;
}

Destination Outputs::next(const InputFile& input, const InputBytes& content,
                          const std::string& name) {
  if (input.is_in_linked_folder && flags_.remove) {
    fail(ErrorKind::invalid_argument,
         "is in a symbolically linked folder, which is never modified; leave out --rm, or "
         "name that folder");
  }
  Destination destination = locate(input, name);
  destination.overwrite = flags_.force;
  destination.attributes = content.attributes();
  destination.access = access_for(input, input, content);
  destination.check_inputs = [&content] { content.check_unchanged(); };
  destination.batch = batch_for(destination.path);
  // With --rm, an output has to be on disk before the next one needs the space of its input.
  if (batches_.empty() && !flags_.remove && inputs_->files.size() >= kManyFiles)
    destination.queue = &queue_;
  if (flags_.remove && (is_stream(destination) || !content.attributes())) {
    fail(ErrorKind::invalid_argument, "--rm needs regular files as input and output");
  }
  if (flags_.remove) check_no_writer(input);
  if (is_stream(destination)) return destination;
  if (flags_.remove && !fs::exists(destination.path)) destination.access_like = input.path;
  check_.admit(input, destination);
  return destination;
}

Destination Outputs::next_restored(const InputFile& input, const InputBytes& content,
                                   SourceKind kind) {
  Destination destination = next(input, content, restored_name(input, kind));
  const fs::path path = destination.path;
  fs::path folder = folder_ ? fs::path(flags_.output) : path.parent_path();
  for (const std::string& root : inputs_->roots) {
    if (flags_.output.empty() && path.native().starts_with((fs::path(root) / "").native()))
      folder = root;
  }
  restored_[folder].push_back(path.lexically_relative(folder));
  if (flags_.force && versioning::is_whole_model_name(path) && fs::exists(path))
    replaces_weights_ = true;
  return destination;
}

void Outputs::warn_of_old_weights() const {
  // Unpacking a model where it was packed changes no weights, and a resumed command cannot tell
  // old files from those of its first attempt.
  const bool is_in_place = flags_.output.empty() || inputs_->is_in_place;
  if ((is_in_place || inputs_->is_resumed) && !replaces_weights_) return;
  for (const auto& [folder, files] : restored_) warn_of_other_copies(folder, files, terminal());
}

std::size_t Outputs::add_file_list() {
  if (folder_) file_list_ = file_list(*inputs_, flags_.output);
  return file_list_.size();
}

void Outputs::remove_file_lists() const {
  for (const InputFile& list : inputs_->file_lists) {
    if (flags_.remove && !list.is_in_linked_folder) remove_input(list);
  }
}

bool Outputs::is_only_removal_left() const {
  return inputs_->is_resumed && std::ranges::all_of(inputs_->files, [&](const InputFile& file) {
           const auto output = stamp_of(expected_path(file, flags_.output, kind_).string());
           return output && file.stamp && output->seconds == file.stamp->seconds &&
                  output->nanoseconds == file.stamp->nanoseconds;
         });
}

void Outputs::remove(const InputFile& input) {
  if (!std::exchange(has_removed_, true)) {
    for (const std::string& root : inputs_->roots) move_of(root, flags_, kind_).begin();
  }
  remove_input(input);
}

int Outputs::for_each(const std::function<void(const InputFile&)>& write) {
  // The list comes first and goes first, so that it is right after an interruption too.
  if (folder_ && !file_list_.empty())
    write_file_list(file_list_, *inputs_, *folder_, batch_for(flags_.output + "/"));
  const bool is_batch = !batches_.empty();
  if (!is_batch) remove_file_lists();
  // A link may lead to another input, which then has to stay until the link has been read.
  const bool removes_at_once = flags_.remove && !is_batch && !defers_removal_ &&
                               std::ranges::none_of(inputs_->files, [](const InputFile& file) {
                                 std::error_code error;
                                 return fs::is_symlink(file.path, error);
                               });
  const auto check_again = [&](const InputFile& file) {
    check_stamp(file.path, file.stamp);
    if (flags_.remove) check_no_writer(file);
  };
  InputSet written;  // and not removed yet
  bool has_changed = false;
  std::size_t done = 0;
  int flush_code = kExitOk;
  const auto flush = [&] {
    while (!queue_.is_empty())
      flush_code = std::max(flush_code, guarded("", [&] { queue_.flush(); }));
  };
  int code = for_each_file(*inputs_, [&](const InputFile& file) {
    if (left_out_.contains(&file)) return;
    if (queue_.is_full()) flush();
    try {
      check_.check_removal(file);
      check_again(file);
      write(file);
      if (removes_at_once && !has_changed) {
        check_again(file);
        remove(file);
      } else {
        written.files.push_back(file);
      }
      ++done;
    } catch (const InputChanged&) {
      has_changed = true;
      throw;
    }
  });
  flush();
  // Shards that were each read whole may still be from two different saves.
  int late_code = std::max(flush_code, for_each_file(written, check_again));
  if (late_code == kExitOk && !has_changed)
    late_code = guarded("", [&] { check_listings(*inputs_, flags_.output); });
  if (code == kExitOk) code = late_code;
  // A folder without inputs sets the exit code, but holds back no other file.
  const bool is_whole = done == inputs_->files.size() && !inputs_->has_unread &&
                        late_code == kExitOk && (done > 0 || code == kExitOk);
  if (is_batch && !is_whole) {
    report("", "no file was written or replaced, so that old and new ones do not mix");
    return code;
  }
  if (is_batch) {
    commit_batches();
    remove_file_lists();
  }
  if (folder_ && is_whole) folder_->finish();
  if (is_whole) warn_of_old_weights();
  if (!flags_.remove || has_changed || late_code != kExitOk) return code;
  if (defers_removal_ && done + left_out_.size() < inputs_->files.size()) return code;
  late_code = for_each_file(written, [&](const InputFile& file) { remove(file); });
  if (is_whole && late_code == kExitOk) {
    for (const std::string& root : inputs_->roots) move_of(root, flags_, kind_).end();
  }
  return code != kExitOk ? code : late_code;
}

}  // namespace gradwire::cli
