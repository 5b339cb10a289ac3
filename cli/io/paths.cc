#include "io/paths.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <filesystem>
#include <unistd.h>

#include <fmt/format.h>

#include "files/io/output_lock.h"
#include "files/io/weight_names.h"
#include "gradwire/model_folder.h"
#include "gradwire/staging.h"
#include "io/checkpoints.h"
#include "io/errors.h"
#include "io/file_list.h"
#include "io/input_bytes.h"
#include "io/move_marker.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

/// What an unfinished command keeps in a folder.
bool is_own_record(const fs::path& path) {
  return staging::is_temporary_name(path.filename().native()) || path.filename() == kMoveMarkerName;
}

/// macOS keeps the extended attributes of NAME in ._NAME on foreign file systems.
bool is_apple_double(const InputFile& file) {
  return fs::path(file.path).filename().native().starts_with("._") &&
         as_text(InputBytes(file.path).bytes()).starts_with(std::string_view("\0\5\26\7", 4));
}

void try_listing(const std::string& path, InputSet& set, const std::function<void()>& list) {
  const int code = guarded(path, list);
  set.has_unread |= code != kExitOk;
  if (set.exit_code == kExitOk) set.exit_code = code;
}

class FolderSearch {
 public:
  FolderSearch(Select select, const std::string& output, InputSet& set)
      : select_(select), output_(output), set_(set) {}

  void search(const std::string& folder) {
    if (staging::has_mixed_files(folder) && !OutputLock(folder, true, false, terminal()).acquire())
      fail(ErrorKind::io, "an interrupted command has left old and new files in it; repeat that");
    is_in_place_ = output_.empty() || is_same_file(folder, output_);
    set_.is_in_place |= is_in_place_;
    const bool is_limited = select_ == Select::sources && is_in_place_;
    if (select_ == Select::sources) select_ = is_limited ? Select::tensor_files : Select::all;
    const std::ptrdiff_t first = std::ssize(set_.files);
    visit({folder, "", false, false});
    std::sort(set_.files.begin() + first, set_.files.end(),
              [](const InputFile& a, const InputFile& b) { return a.path < b.path; });
    if (std::ssize(set_.files) > first || set_.is_resumed || set_.has_unread) return;
    const char* const wanted =
        is_limited ? "tensor files such as .safetensors or .npy; -o FOLDER takes every file"
        : select_ == Select::archives ? ".gw files"
        : select_ == Select::all      ? "files"
                                      : "tensor files";
    report(folder, fmt::format("the folder contains no {}", wanted));
    if (set_.exit_code == kExitOk) set_.exit_code = kExitUsage;
  }

 private:
  bool is_selected(const std::string& path) const {
    if (select_ == Select::tensor_files) return versioning::has_tensor_extension(path);
    if (select_ == Select::tensor_files_and_archives && versioning::has_tensor_extension(path))
      return true;
    return select_ == Select::all || has_extension(path, ".gw");
  }

  /// Leaves out an entry that has no content, unless its name says that a model needs it.
  static void pass_over(const InputFile& file, ErrorKind kind, const std::string& problem) {
    const bool is_needed = versioning::has_tensor_extension(file.path) ||
                           has_extension(file.path, ".gw") || versioning::is_json_index(file.path);
    if (is_needed && !is_hidden(file.below)) fail(kind, problem);
    report(file.path, fmt::format("warning: {}; it is left out", problem));
  }

  void visit(const InputFile& file) {
    if (is_own_record(file.path)) return;
    struct stat status = {};
    const int error = ::stat(file.path.c_str(), &status) == 0 ? 0 : errno;
    if (error == 0 && S_ISDIR(status.st_mode)) return visit_folder(file, attributes_of(status));
    if (error != 0 && error != ENOENT && error != ELOOP && error != ENOTDIR && error != EACCES)
      fail_errno("cannot open", error);  // It may be a folder.
    if (!is_selected(file.path)) {
      (select_ == Select::archives && is_file_list(file) && S_ISREG(status.st_mode)
           ? set_.file_lists
           : set_.skipped)
          .push_back(file);
      return;
    }
    if (error == ENOENT || error == ELOOP || error == ENOTDIR)
      return pass_over(file, ErrorKind::io, "is a link that leads nowhere");
    if (error != 0) fail_errno("cannot open", error);
    if (!S_ISREG(status.st_mode))
      return pass_over(file, ErrorKind::unsupported, "is not a regular file");
    if (select_ != Select::all && is_apple_double(file)) return;
    set_.files.emplace_back(file).stamp = stamp_of(status);
  }

  /// A folder that is named and has no archive may be the rest of one, or one of release 0.18.
  bool takes_checkpoint(const std::vector<fs::path>& paths, bool is_root) const {
    if (select_ != Select::archives && select_ != Select::tensor_files_and_archives) return false;
    const auto is_archive = [](const fs::path& path) { return path.extension() == ".gw"; };
    return std::ranges::none_of(paths, is_archive) ? is_root
                                                   : std::ranges::any_of(paths, shows_checkpoint);
  }

  void visit_folder(const InputFile& folder, const Attributes& attributes) {
    const bool is_root = folder.below.empty();
    if (!is_root && is_same_file(folder.path, output_)) return;
    // The root of a volume has this folder, which is for the administrator alone.
    if (fs::path(folder.below).filename() == "lost+found" &&
        ::access(folder.path.c_str(), R_OK) != 0 && errno == EACCES)
      return pass_over(folder, ErrorKind::io, "cannot be read");
    if (!is_root && is_in_place_ && select_ != Select::all && fs::is_symlink(folder.path)) return;
    if (!is_root && fs::is_symlink(folder.path)) {
      const std::string target = fs::canonical(folder.path) / "";
      const auto is_within = [&](const std::string& parent) {
        return (fs::canonical(parent) / "").native().starts_with(target);
      };
      if (std::ranges::any_of(parents_, is_within))
        return pass_over(folder, ErrorKind::io, "is a link to a folder that contains it");
    }
    set_.folders.emplace(is_root ? "." : folder.below, attributes);
    const Access own = Access::of(folder.path);
    set_.folder_access[is_root ? "." : folder.below] &= own;
    Access folders = folder.folders;
    if (!own.is_public()) folders &= own;
    const bool is_linked = folder.is_in_linked_folder || (!is_root && fs::is_symlink(folder.path));
    std::vector<fs::path> paths(fs::directory_iterator(folder.path), fs::directory_iterator{});
    if (select_ == Select::all) {
      std::set<std::string>& names = set_.listings[folder.path];
      for (const fs::path& path : paths) names.insert(path.filename());
    }
    const auto entry = [&](const fs::path& path) {
      return InputFile{path,   folder.below / path.filename(), false, is_linked, std::nullopt,
                       folders};
    };
    if (takes_checkpoint(paths, is_root)) {
      std::erase_if(paths, runs::is_own_file);
      try_listing(folder.path, set_, [&] {
        if (const auto model = find_trained_model(folder.path))
          set_.files.emplace_back(entry(*model)).is_checkpoint = true;
      });
    }
    parents_.push_back(folder.path);
    for (const fs::path& path : paths) try_listing(path, set_, [&] { visit(entry(path)); });
    parents_.pop_back();
  }

  Select select_;
  bool is_in_place_ = false;
  const std::string& output_;
  InputSet& set_;
  std::vector<std::string> parents_;
};

}  // namespace

bool is_hidden(const fs::path& relative) {
  return std::ranges::any_of(relative,
                             [](const fs::path& p) { return p.native().starts_with('.'); });
}

bool names_folder(const std::string& path) {
  std::error_code error;
  return !is_standard_stream(path) && (path.ends_with('/') || fs::is_directory(path, error));
}

bool is_same_file(const std::string& a, const std::string& b) {
  std::error_code error;
  return !is_standard_stream(a) && !is_standard_stream(b) && fs::equivalent(a, b, error);
}

InputSet find_inputs(const std::vector<std::string>& arguments, Select select,
                     const std::string& output, bool is_resumed) {
  InputSet set;
  set.is_resumed = is_resumed;
  for (const std::string& argument : arguments) {
    std::error_code error;
    if (is_standard_stream(argument) || !fs::is_directory(argument, error)) {
      set.files.push_back(
          {argument, fs::path(argument).filename(), true, false, stamp_of(argument)});
      continue;
    }
    set.roots.push_back(argument);
    try_listing(argument, set, [&] { FolderSearch(select, output, set).search(argument); });
  }
  set.is_one_file = arguments.size() == 1 && set.folders.empty();
  return set;
}

void check_listings(const InputSet& inputs, const std::string& output) {
  if (inputs.listings.empty()) return;
  const std::string own =
      output.empty() ? fs::path() : fs::weakly_canonical(fs::absolute(output)) / "";
  for (const auto& [folder, names] : inputs.listings) {
    for (const fs::path& path : fs::directory_iterator(folder)) {
      if (names.contains(path.filename()) || is_own_record(path)) continue;
      if (!own.starts_with((fs::weakly_canonical(path) / "").native())) throw InputChanged(folder);
    }
  }
}

int for_each_file(const InputSet& inputs, const std::function<void(const InputFile&)>& work) {
  int first_code = inputs.exit_code;
  for (const InputFile& file : inputs.files) {
    const int code = guarded(shown_input(file.path), [&] { work(file); });
    if (first_code == 0) first_code = code;
  }
  return first_code;
}

}  // namespace gradwire::cli
