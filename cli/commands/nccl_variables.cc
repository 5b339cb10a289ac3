#include "commands/nccl_variables.h"

#include <algorithm>
#include <cctype>
#include <cerrno>
#include <cstdio>
#include <fstream>
#include <unistd.h>

#include <fmt/format.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

constexpr int kFirstNcclWithEnvironmentPlugins = 22807;
constexpr std::size_t kMaxNcclPathBytes = 254;

bool takes_plugin_path(const NcclLibrary& library) {
  return library.version >= 22100 && (library.version < 22700 || library.version >= 22705);
}

/// DeepSpeed passes on variables that begin with NCCL, so the plugin also reads each
/// GRADWIRE_NCCL_X as NCCL_GRADWIRE_X.
Variables forwarded_settings(bool force) {
  constexpr std::string_view kOwn = "GRADWIRE_NCCL_";
  constexpr std::string_view kForwarded = "NCCL_GRADWIRE_";
  Variables settings;
  for (const std::string_view prefix : {kForwarded, kOwn}) {
    for (char* const* entry = environ; *entry != nullptr; ++entry) {
      std::string text = *entry;
      std::erase(text, ' ');  // A size may have spaces, which do not survive every launcher.
      if (!text.starts_with(prefix) || !is_plain_word(text)) continue;
      text.erase(0, prefix.size());
      const std::size_t equals = text.find('=');
      settings[fmt::format("{}{}", kForwarded, text.substr(0, equals))] = text.substr(equals + 1);
    }
  }
  if (force) settings["NCCL_GRADWIRE_FORCE"] = "1";
  return settings;
}

/// Open MPI passes on only its own variables, and the one that lists others conflicts with a user's
/// -x. So it is told to start each rank through this command, in front of the user's own wrapper.
Variables open_mpi_wrappers(const Variables& settings) {
  constexpr std::string_view kEnd = " nccl --";
  const std::string program = own_program();
  if (!is_plain_word(program)) return {};
  std::string wrapper = "env ";
  for (const auto& [name, value] : settings) wrapper += fmt::format("{}={} ", name, value);
  wrapper.append(program).append(kEnd);
  Variables variables;
  for (const char* const name : {"OMPI_MCA_orte_fork_agent", "PRTE_MCA_odls_base_exec_agent"}) {
    std::string present = environment_value(name);
    if (const std::size_t end = present.find(kEnd); end != std::string::npos)
      present.erase(0, end + kEnd.size() + 1);
    variables[name] = present.empty() ? wrapper : fmt::format("{} {}", wrapper, present);
  }
  return variables;
}

/// DeepSpeed also passes on the lines of its environment files. It gets a nameless copy of them in
/// which LD_LIBRARY_PATH has the plugin's folder.
void pass_library_path_to_deepspeed(const std::string& folder) {
  const std::string start = "LD_LIBRARY_PATH=";
  std::string text = start + environment_value("LD_LIBRARY_PATH") + "\n";
  std::string name = environment_value("DS_ENV_FILE");
  if (name.empty()) name = ".deepspeed_env";
  for (const std::string& place : {environment_value("HOME"), std::string(".")}) {
    std::ifstream file(std::filesystem::path(place) / name);
    for (std::string line; std::getline(file, line);) {
      if (line.starts_with(start)) line.insert(start.size(), folder + ":");
      text += line + "\n";
    }
  }
  std::FILE* const copy = std::tmpfile();  // It stays open for the launcher.
  if (copy == nullptr || std::fputs(text.c_str(), copy) < 0 || std::fflush(copy) != 0)
    fail_errno("cannot write DeepSpeed's environment file", errno);
  ::setenv("DS_ENV_FILE", fmt::format("/proc/{}/fd/{}", ::getpid(), ::fileno(copy)).c_str(), 1);
}

}  // namespace

Variables plugin_variables(const std::filesystem::path& plugin, const NcclProbe& probe,
                           const NcclLibrary& library) {
  const bool force = probe.choice == NcclChoice::force_plugin;
  Variables variables = forwarded_settings(force);
  variables.merge(open_mpi_wrappers(variables));
  if (force) variables["GRADWIRE_NCCL_FORCE"] = "1";
  // This turns NCCL's silent fallback to its own transport into an error.
  variables["NCCL_NET"] = "gradwire";
  // NCCL 2.28 and 2.29 cannot load a plugin again after unloading it with the last communicator.
  variables["NCCL_NET_PLUGIN_REF_COUNT"] = "1";

  // Every release takes a name, but looks it up in LD_LIBRARY_PATH, which a launcher may drop. A
  // path would end a job on some releases, so it is used only where the release needs it.
  variables["NCCL_NET_PLUGIN"] = "gradwire";
  const std::string path = plugin;
  if (path.size() > kMaxNcclPathBytes || path.find(',') != std::string::npos) return variables;
  if (takes_plugin_path(library) && environment_value("NCCL_NET_PLUGIN") != "gradwire" &&
      (library.version < kFirstNcclWithEnvironmentPlugins || probe.has_environment_plugin))
    variables["NCCL_NET_PLUGIN"] = path;
  // New releases open this file first and find no environment plugin in it. It stays loaded, so the
  // name then matches its SONAME.
  if (!probe.has_environment_plugin) variables["NCCL_ENV_PLUGIN"] = path;
  return variables;
}

void prepare_launcher(const std::vector<std::string>& command, const std::string& plugin_folder,
                      const NcclLibrary& library) {
  const std::filesystem::path program = std::filesystem::path(command.front()).filename();
  if ((program == "deepspeed" || program == "ds") && !takes_plugin_path(library))
    pass_library_path_to_deepspeed(plugin_folder);
  if (program == "ray" && std::ranges::find(command, "submit") != command.end())
    report("", "Ray's workers use the plugin only if each node ran 'gradwire nccl -- ray start'");
}

bool is_plain_word(std::string_view text) {
  return std::ranges::all_of(text, [](unsigned char letter) {
    return std::isalnum(letter) != 0 || letter >= 0x80 ||
           std::string_view("_-+=./@%").find(static_cast<char>(letter)) != std::string_view::npos;
  });
}

}  // namespace gradwire::cli
