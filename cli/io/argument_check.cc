#include "io/argument_check.h"

#include <algorithm>
#include <cerrno>
#include <filesystem>
#include <unistd.h>

#include <fmt/format.h>

#include "files/formats/frame_file.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/move_marker.h"
#include "io/store_files.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

bool is_missing(const InputFile& file) {
  std::error_code error;
  return !is_standard_stream(file.path) && !fs::exists(file.path, error);
}

bool is_in_root(const InputFile& file, const std::string& root) {
  return !file.is_named && file.path.starts_with((fs::path(root) / "").native());
}

std::string entry_of(const Destination& destination) {
  return canonical_entry(destination.path, destination.follows_link);
}

SourceKind restored_kind(ByteSpan bytes) {
  if (split_frames(bytes).size() > 1) return SourceKind::files;
  return is_archive(bytes) ? peek_source_kind(bytes) : SourceKind::raw;
}

bool has_inexact_frame(ByteSpan bytes) {
  return std::ranges::any_of(split_frames(bytes),
                             [](ByteSpan frame) { return is_inexact(FrameFile(frame, {})); });
}

/// Returns the kind of error that has this exit code.
ErrorKind error_kind_of(int code) {
  for (const ErrorKind kind : {ErrorKind::invalid_argument, ErrorKind::unsupported}) {
    if (exit_code(kind) == code) return kind;
  }
  return ErrorKind::io;
}

}  // namespace

ArgumentCheck::ArgumentCheck(const OutputFlags& flags, const InputSet& inputs,
                             const Conversion& conversion, bool is_folder)
    : flags_(&flags), inputs_(&inputs), kind_(conversion.kind), is_folder_(is_folder) {
  if (conversion.is_lossy) advice_ = kLossyAdvice;
  if (conversion.is_lossy && flags.remove) check_complete();
  for (const InputSet* const set : {&inputs, conversion.references}) {
    if (set == nullptr) continue;
    for (const InputFile& file : set->files) {
      for (const bool follows_link : {false, true})
        input_entries_.insert(canonical_entry(file.path, follows_link));
    }
  }
  for (const InputFile& file : inputs.done) note_earlier_outputs(file);
  for (const InputFile& file : inputs.files)
    is_missing(file) ? note_earlier_outputs(file) : plan(file);
  if (is_folder) note_moved_folders();
  if (flags.remove) check_removals();
}

// A missing input may be a misplaced pattern or parameter, without which the loss is larger.
void ArgumentCheck::check_complete() const {
  const int code = for_each_file(*inputs_, [](const InputFile& file) {
    if (!is_standard_stream(file.path) && ::access(file.path.c_str(), R_OK) != 0)
      fail_errno("cannot open", errno);
  });
  if (code == kExitOk) return;
  fail(error_kind_of(code), "nothing was compressed, because a lossy --rm needs all of its inputs");
}

void ArgumentCheck::check_removals() const {
  std::map<std::string, const InputFile*> removed;
  std::map<fs::path, const InputFile*> stores;
  for (const InputFile& file : inputs_->files) {
    if (!file.stamp || file.is_in_linked_folder) continue;  // These are never removed.
    const fs::path entry = canonical_entry(file.path, false);
    const auto [first, is_new] = removed.try_emplace(entry, &file);
    if (!is_new) {
      fail(ErrorKind::invalid_argument,
           fmt::format("{} and {} are one file, which --rm cannot move to two places; name it once",
                       first->second->path, file.path));
    }
    if (is_store_file(entry)) stores.try_emplace(entry.parent_path(), &file);
  }
  const auto stays = [&](const fs::path& path) {
    const auto found = removed.find(path);
    // Named archives are not compressed again, so they would stay too.
    return (found == removed.end() || found->second->is_named) && is_store_file(path);
  };
  // A store whose folder is compressed as a whole comes back as it was.
  for (const auto& [folder, file] : stores) {
    if (kind_ == OutputKind::compressed && std::none_of(fs::directory_iterator(folder), {}, stays))
      continue;
    fail(ErrorKind::invalid_argument,
         fmt::format("{} belongs to a version store, which --rm would break; gradwire checkout "
                     "restores a version, and gradwire prune removes old ones",
                     file->path));
  }
}

void ArgumentCheck::note_earlier_outputs(const InputFile& missing) {
  for (const SourceKind source : {SourceKind::raw, SourceKind::npy, SourceKind::safetensors}) {
    const std::string name =
        kind_ == OutputKind::compressed ? compressed_name(missing) : restored_name(missing, source);
    missing_writers_.try_emplace(
        entry_of(destination_of(missing, name, flags_->output, is_folder_)), &missing);
  }
}

void ArgumentCheck::note_moved_folders() {
  for (const std::string& root : inputs_->roots) {
    const auto is_inside = [&](const InputFile& file) { return is_in_root(file, root); };
    if (std::ranges::none_of(inputs_->files, is_inside)) empty_roots_.insert(root);
    const Move move{
        .folder = root,
        .output = flags_->output,
        .compresses = kind_ == OutputKind::compressed,
    };
    if (flags_->remove && move.has_begun()) begun_roots_.insert(root);
  }
}

void ArgumentCheck::plan(const InputFile& input) {
  Destination destination;
  if (kind_ == OutputKind::compressed) {
    destination = destination_of(input, compressed_name(input), flags_->output, is_folder_);
  } else if (!input.stamp || is_standard_stream(input.path)) {
    return;  // A pipe can be read only once.
  } else {
    try {
      const InputBytes content(input.path);
      const std::string name = restored_name(input, restored_kind(content.bytes()));
      destination = destination_of(input, name, flags_->output, is_folder_);
      if (!flags_->force && stamp_of(destination.path) && has_inexact_frame(content.bytes()))
        advice_ = kLossyAdvice;
    } catch (const Error&) {
      return;  // The command reports the file when it comes to it.
    }
  }
  if (!is_stream(destination)) claim(input, destination);
}

void ArgumentCheck::claim(const InputFile& input, const Destination& destination) {
  const std::string entry = entry_of(destination);
  if (input_entries_.contains(entry)) {
    fail(ErrorKind::invalid_argument,
         fmt::format("the command would replace its own input {}; choose another -o",
                     destination.path));
  }
  const InputFile* const writer = writers_.try_emplace(entry, &input).first->second;
  if (writer != &input) {
    fail(ErrorKind::invalid_argument,
         fmt::format("{} and {} would both be written to {}; give each its own command and -o",
                     shown_input(writer->path), shown_input(input.path), destination.path));
  }
  // A store may be restored from its own compressed files.
  const bool is_backup =
      kind_ == OutputKind::restored &&
      fs::path(destination.path).filename() == restored_name(input, SourceKind::files);
  if (!is_backup) {
    refuse_store_file(destination);
  } else if (is_store_file(destination)) {
    advice_ = "a version store would be overwritten, so choose another -o";
  }
}

/// Returns another argument that an earlier --rm may have moved to this output, or an empty string.
std::string ArgumentCheck::possible_owner(const InputFile& input,
                                          const Destination& destination) const {
  if (const auto found = missing_writers_.find(entry_of(destination));
      found != missing_writers_.end())
    return found->second->path;
  if (!empty_roots_.empty()) return *empty_roots_.begin();
  // Folders that began their move together were checked for equal names then.
  const auto is_own = [&](const std::string& root) { return is_in_root(input, root); };
  return begun_roots_.empty() || std::ranges::any_of(begun_roots_, is_own) ? ""
                                                                           : *begun_roots_.begin();
}

void ArgumentCheck::admit(const InputFile& input, Destination& destination) {
  claim(input, destination);
  if (!advice_.empty()) destination.advice = advice_;
  const std::string owner = possible_owner(input, destination);
  if (owner.empty()) return;
  destination.accepts_same = destination.overwrite;
  destination.overwrite = false;
  destination.advice =
      fmt::format("it may be the only copy of what was in {}, so choose another -o", owner);
}

void drop_repeated_inputs(InputSet& inputs, const std::string& output) {
  if (is_standard_stream(output)) return;
  std::set<std::pair<std::string, std::string>> seen;
  const auto drop_from = [&](std::vector<InputFile>& files) {
    std::erase_if(files, [&](const InputFile& file) {
      return !is_standard_stream(file.path) &&
             !seen.emplace(canonical_entry(file.path, false), output.empty() ? "" : file.below)
                  .second;
    });
  };
  drop_from(inputs.files);
  drop_from(inputs.file_lists);
  std::set<std::string> roots;
  std::erase_if(inputs.roots, [&](const std::string& root) {
    return !roots.insert(canonical_entry(root, true)).second;
  });
}

void drop_store_files(InputSet& inputs) {
  std::set<std::string> stores;
  std::erase_if(inputs.files, [&](const InputFile& file) {
    if (file.is_named || !is_store_file(fs::path(file.path))) return false;
    stores.insert(folder_of(file.path));
    return true;
  });
  if (!stores.empty() && inputs.files.empty() && !inputs.is_resumed) {
    fail(ErrorKind::invalid_argument,
         fmt::format("{} is a version store, which --rm would break; gradwire checkout restores "
                     "a version",
                     *stores.begin()));
  }
  for (const std::string& store : stores)
    report(store, "warning: is a version store, so it is left as it is");
}

}  // namespace gradwire::cli
