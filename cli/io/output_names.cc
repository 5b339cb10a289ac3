#include "io/output_names.h"

#include <map>

#include "files/io/text.h"
#include "io/input_bytes.h"

namespace gradwire::cli {

namespace fs = std::filesystem;

std::string compressed_name(const InputFile& input) {
  return fs::path(shown_input(input.path)).filename().string() + ".gw";
}

std::string restored_name(const InputFile& input, SourceKind kind) {
  fs::path name = fs::path(shown_input(input.path)).filename();
  const bool had_extension = has_extension(name.extension().native(), ".gw");
  if (had_extension) name = name.stem();
  if (kind == SourceKind::raw || kind == SourceKind::files)
    return name.string() + (had_extension ? "" : ".raw");
  const char* const extension = kind == SourceKind::npy ? ".npy" : ".safetensors";
  const bool has_it = has_extension(name.native(), extension) ||
                      (kind != SourceKind::npy && has_extension(name.native(), ".sft"));
  return name.string() + (has_it ? "" : extension);
}

Destination destination_of(const InputFile& input, const std::string& name,
                           const std::string& output, bool is_folder) {
  if (is_folder) return {.path = output / fs::path(input.below).replace_filename(name)};
  if (!output.empty()) return {.path = output, .follows_link = true};
  if (is_standard_stream(input.path)) return {.path = input.path};
  const std::string path = fs::path(input.path).replace_filename(name);
  return {.path = is_standard_stream(path) ? "./" + path : path};
}

std::string canonical_entry(const fs::path& path, bool follows_link) {
  // Resolving a path takes a system call for each component, and most files share their folder.
  static std::map<std::string, fs::path> folders;
  std::error_code error;
  const fs::path name = path.filename();
  if (follows_link &&
      (name.empty() || name == "." || name == ".." || fs::is_symlink(path, error))) {
    const fs::path entry = fs::weakly_canonical(fs::absolute(path, error), error);
    return error ? path : entry;
  }
  const auto [folder, is_new] = folders.try_emplace(folder_of(path));
  if (is_new) folder->second = fs::weakly_canonical(fs::absolute(folder->first, error), error);
  return folder->second.empty() ? path : folder->second / name;
}

}  // namespace gradwire::cli
