// Which files a command works on.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "files/io/output_folder.h"
#include "io/file_stamp.h"
#include "library.h"

namespace gradwire::cli {

struct InputFile {
  std::string path;
  std::string below;     ///< relative to the folder that was named, else the file name
  bool is_named = true;  ///< an argument itself, not found in a folder
  bool is_in_linked_folder = false;
  std::optional<FileStamp> stamp = std::nullopt;  ///< when the inputs were listed
  Access folders = {};         ///< of those that lead to it, from the one that was named
  bool is_checkpoint = false;  ///< the weights of save_checkpoint, which stand for all its files
};

struct InputSet {
  std::vector<InputFile> files;
  std::vector<std::string> roots;  ///< the arguments that are folders
  Folders folders;
  std::map<std::string, Access> folder_access;  ///< by the keys of `folders`
  std::vector<InputFile> file_lists;            ///< found among archives
  std::vector<InputFile> skipped;               ///< files in the folders that were not selected
  /// The names in each folder that is taken as a whole.
  std::map<std::string, std::set<std::string>> listings;
  bool is_one_file = false;  ///< exactly one file was named, and no folder
  bool is_in_place = false;  ///< a folder receives its own outputs
  bool is_resumed = false;   ///< an interrupted --rm has removed some of the inputs
  bool has_unread = false;   ///< a folder could not be listed whole
  int exit_code = 0;         ///< of the first path that led nowhere
};

/// Which files of a folder to take.
enum class Select {
  all,
  sources,  ///< all, but only tensor files when the outputs go into the same folder
  archives,
  tensor_files,  ///< by their extensions
  tensor_files_and_archives,
};

/// Replaces folders by the files in them (recursively, sorted, following symbolic links), leaving
/// out the subfolder `output`, and linked subfolders unless there is a separate output. Reports
/// paths that lead nowhere. Folders must have such files unless the command `is_resumed`.
InputSet find_inputs(const std::vector<std::string>& arguments, Select select,
                     const std::string& output = "", bool is_resumed = false);

/// Runs the work for each file; goes on after an error. Returns the first error's exit code.
int for_each_file(const InputSet& inputs, const std::function<void(const InputFile&)>& work);

/// Throws InputChanged if a file has appeared in a folder that is taken as a whole, apart from
/// `output` and the folders that lead to it.
void check_listings(const InputSet& inputs, const std::string& output);

/// Whether a relative path has a component that starts with a dot. Loaders pass over such entries,
/// in which caches and operating systems keep their own records.
bool is_hidden(const std::filesystem::path& relative);

/// Whether the path is a folder or ends with a slash.
bool names_folder(const std::string& path);
bool is_same_file(const std::string& a, const std::string& b);

}  // namespace gradwire::cli
