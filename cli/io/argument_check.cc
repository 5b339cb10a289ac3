#include "io/argument_check.h"

#include <algorithm>
#include <filesystem>

#include <fmt/format.h>

#include "files/formats/frame_file.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/store_files.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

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

}  // namespace

ArgumentCheck::ArgumentCheck(const OutputFlags& flags, const InputSet& inputs,
                             const Conversion& conversion, bool is_folder)
    : flags_(&flags), kind_(conversion.kind), is_folder_(is_folder) {
  // The existing output of a move may come from an earlier one, whose input is gone.
  if (flags.remove) advice_ = "it may be the only copy of other data, so choose another -o";
  if (conversion.is_lossy) advice_ = kLossyAdvice;
  for (const InputSet* const set : {&inputs, conversion.references}) {
    if (set == nullptr) continue;
    for (const InputFile& file : set->files) {
      for (const bool follows_link : {false, true})
        input_entries_.insert(canonical_entry(file.path, follows_link));
    }
  }
  std::vector<const InputFile*> present;
  for (const InputFile& file : inputs.files) {
    std::error_code error;
    if (is_standard_stream(file.path) || fs::exists(fs::symlink_status(file.path, error))) {
      present.push_back(&file);
    } else if (conversion.is_lossy && flags.remove) {
      // It may be a misplaced pattern or parameter, without which the loss is larger.
      fail(ErrorKind::io, file.path + " is missing, and --rm is lossy, so nothing was compressed");
    }
  }
  for (const InputFile* const file : present) plan(*file);
  if (flags.remove) plan_removals(inputs);
}

void ArgumentCheck::plan_removals(const InputSet& inputs) {
  std::map<std::string, const InputFile*> removed;
  std::map<fs::path, std::vector<const InputFile*>> stores;
  for (const InputFile& file : inputs.files) {
    if (!file.stamp || file.is_in_linked_folder) continue;  // These are never removed.
    const fs::path entry = canonical_entry(file.path, false);
    const auto [first, is_new] = removed.try_emplace(entry, &file);
    if (!is_new) {
      fail(ErrorKind::invalid_argument,
           fmt::format("{} and {} are one file, which --rm cannot move to two places; name it once",
                       first->second->path, file.path));
    }
    if (is_store_file(entry)) stores[entry.parent_path()].push_back(&file);
  }
  const auto stays = [&](const fs::path& path) {
    const auto found = removed.find(path);
    // Named archives are not compressed again, so they would stay too.
    return (found == removed.end() || found->second->is_named) && is_store_file(path);
  };
  // A store whose folder is compressed as a whole comes back as it was.
  for (const auto& [folder, files] : stores) {
    if (std::any_of(fs::directory_iterator(folder), {}, stays))
      needed_by_stores_.insert(files.begin(), files.end());
  }
}

void ArgumentCheck::check_removal(const InputFile& input) const {
  if (!needed_by_stores_.contains(&input)) return;
  fail(ErrorKind::invalid_argument,
       "belongs to a version store, which --rm would break; gradwire checkout restores a version, "
       "and gradwire prune removes old ones");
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
  const InputFile* const writer = writers_.try_emplace(entry_of(destination), &input).first->second;
  if (is_backup(input, destination) && is_store_file(destination))
    advice_ = "a version store would be overwritten, so choose another -o";
  if (writer == &input) return;
  fail(ErrorKind::invalid_argument,
       fmt::format("{} and {} would both be written to {}; give each its own command and -o",
                   shown_input(writer->path), shown_input(input.path), destination.path));
}

// A store may be restored from its own compressed files.
bool ArgumentCheck::is_backup(const InputFile& input, const Destination& destination) const {
  return kind_ == OutputKind::restored &&
         fs::path(destination.path).filename() == restored_name(input, SourceKind::files);
}

void ArgumentCheck::admit(const InputFile& input, Destination& destination) {
  check_removal(input);
  if (input_entries_.contains(entry_of(destination))) {
    fail(ErrorKind::invalid_argument,
         fmt::format("the command would replace its own input {}; choose another -o",
                     destination.path));
  }
  claim(input, destination);
  if (!is_backup(input, destination)) refuse_store_file(destination);
  destination.advice = advice_;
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
