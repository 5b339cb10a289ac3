#include "io/file_list.h"

#include <set>
#include <sstream>

#include <fmt/format.h>

#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/output_names.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

constexpr const char* kFileListName = ".gradwire-files";

/// Accepts what an editor or a checkout on Windows makes of the list.
std::set<std::string> read_file_list(const fs::path& path) {
  std::string text(as_text(InputBytes(path).bytes()));
  if (text.starts_with("\xef\xbb\xbf")) text.erase(0, 3);
  std::istringstream lines(text);
  std::set<std::string> names;
  for (std::string line; std::getline(lines, line);) {
    line.erase(line.find_last_not_of(" \t\r") + 1);
    if (!line.empty()) names.insert(line);
  }
  return names;
}

/// The file may have been decompressed where it is.
bool is_lost(fs::path path) {
  std::error_code error;
  return !fs::exists(path, error) && !fs::exists(path.replace_extension(), error);
}

}  // namespace

bool is_file_list(const InputFile& file) { return fs::path(file.path).filename() == kFileListName; }

std::string file_list(const InputSet& inputs, const fs::path& folder) {
  std::set<std::string> names;
  if (fs::exists(folder / kFileListName)) {
    names = read_file_list(folder / kFileListName);
    std::erase_if(names, [&](const std::string& name) { return is_lost(folder / name); });
  } else if (inputs.folders.empty() || inputs.is_in_place || inputs.files.size() < 2) {
    return {};
  }
  for (const InputFile& file : inputs.files) {
    std::error_code error;
    if (!fs::exists(file.path, error)) continue;
    names.insert(fs::path(file.below).replace_filename(compressed_name(file)));
  }
  std::string list;
  for (const std::string& name : names) {
    if (name.find('\n') == std::string::npos) list += name + "\n";
  }
  return list;
}

void write_file_list(const std::string& list, const InputSet& inputs, OutputFolder& folder,
                     OutputBatch* batch) {
  Destination destination{.path = folder.prepare(kFileListName), .overwrite = true, .batch = batch};
  // Only the root limits it, because whoever restores a part of the folder has to read the list.
  if (inputs.folder_access.contains("."))
    destination.access = folder.beyond(inputs.folder_access.at("."), kFileListName);
  OutputFile output(destination, terminal());
  output.write(as_bytes(list));
  output.commit();
}

void check_file_list(const fs::path& path) {
  std::set<std::string> lost = read_file_list(path);
  std::erase_if(lost, [&](const std::string& name) { return !is_lost(path.parent_path() / name); });
  if (lost.empty()) return;
  fail(ErrorKind::truncated,
       fmt::format("{} {} missing; to process the remaining files, name them or delete this list",
                   in_quotes(*lost.begin()),
                   lost.size() == 1 ? "is" : fmt::format("and {} more are", lost.size() - 1)));
}

}  // namespace gradwire::cli
