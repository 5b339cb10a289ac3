#include "commands/nccl_library.h"

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <glob.h>
#include <sstream>

#include "commands/nccl_probe.h"

namespace gradwire::cli {
namespace {

/// The variables for this release also work with all later ones.
constexpr int kOldestNccl = 21800;

/// Returns the first path that matches a shell pattern, or "".
std::string first_path_like(const std::string& pattern) {
  glob_t found{};
  std::string path = ::glob(pattern.c_str(), 0, nullptr, &found) == 0 ? *found.gl_pathv : "";
  ::globfree(&found);
  return path;
}

int parse_nccl_version(const std::string& text) {
  int major = 0;
  int minor = 0;
  int patch = 0;
  char dot = 0;
  std::istringstream(text) >> major >> dot >> minor >> dot >> patch;
  return major == 2 ? 20000 + 100 * (minor % 100) + patch % 100 : 0;
}

/// Whether a word of the command, or a script that it names, seems to set NCCL_NET_PLUGIN=none.
bool turns_plugins_off(const std::string& word) {
  constexpr std::uintmax_t kMaxScriptBytes = 1'000'000;
  std::stringstream text;
  text << word << '\n';
  // Only a regular file has a size, so no pipe or device is opened.
  if (std::error_code error; std::filesystem::file_size(word, error) <= kMaxScriptBytes)
    text << std::ifstream(word).rdbuf();
  for (std::string line; std::getline(text, line);) {
    line.resize(std::min(line.size(), line.find('#')));
    const char* const name = std::strstr(line.c_str(), "NCCL_NET_PLUGIN");
    if (name != nullptr && ::strcasestr(name, "none") != nullptr) return true;
  }
  return false;
}

NcclLibrary uncertain_library(const std::string& likely_version) {
  const bool is_recent = parse_nccl_version(likely_version) >= kFirstNcclWithEnvironmentPlugins;
  return {.version = is_recent ? 0 : kOldestNccl};
}

std::vector<std::string> program_folders(const std::vector<std::string>& command) {
  std::vector<std::string> folders;
  for (const std::string& word : command) {
    const std::filesystem::path folder = std::filesystem::path(word).parent_path();
    if (folder.filename() == "bin") folders.push_back(folder);
  }
  std::istringstream path(environment_value("PATH"));
  for (std::string folder; std::getline(path, folder, ':');) folders.push_back(folder);
  return folders;
}

NcclLibrary installed_library(const std::vector<std::string>& command) {
  for (const std::string& folder : program_folders(command)) {
    const std::string packages = folder + "/../lib/python3*/*-packages/";
    if (!first_path_like(packages + "torch/lib/libtorch_hip.so").empty()) return {.is_rccl = true};
    const std::string wheel = first_path_like(packages + "nvidia_nccl_cu*-2.*.dist-info");
    if (!wheel.empty())
      return {.version = parse_nccl_version(wheel.substr(wheel.rfind("-2.") + 1))};
    // This PyTorch has its own NCCL or uses the system's, whose version NVIDIA's images state.
    if (!first_path_like(packages + "torch/lib/libtorch_cuda.so").empty())
      return uncertain_library(environment_value("NCCL_VERSION"));
  }
  if (!first_path_like("/dev/kfd").empty() && first_path_like("/dev/nvidia*").empty())
    return {.is_rccl = true};
  std::istringstream folders(environment_value("LD_LIBRARY_PATH") + ":/usr/lib/*-gnu:/usr/lib64");
  for (std::string folder; std::getline(folders, folder, ':');) {
    const std::string file = first_path_like(folder + "/libnccl.so.2.*");
    if (!file.empty()) return uncertain_library(file.substr(file.rfind(".so.") + 4));
  }
  return {};
}

}  // namespace

NcclLibrary guess_nccl_library(const std::vector<std::string>& command) {
  NcclLibrary library = installed_library(command);
  // Such a job would fail on an old release if it had the variables for a recent one.
  if (library.version == 0 && std::ranges::any_of(command, turns_plugins_off))
    library.version = kOldestNccl;
  return library;
}

}  // namespace gradwire::cli
