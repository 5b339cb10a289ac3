#include "commands/nccl_variables.h"

#include <algorithm>
#include <cctype>
#include <cerrno>
#include <fstream>
#include <strings.h>
#include <unistd.h>

#include <fmt/format.h>
#include <sys/mman.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

constexpr std::size_t kMaxNcclPathBytes = 254;
constexpr const char* kReplacedPlugin = "NCCL_GRADWIRE_REPLACED_PLUGIN";
constexpr std::array kOpenMpiWrappers{"OMPI_MCA_orte_fork_agent", "PRTE_MCA_odls_base_exec_agent"};
constexpr std::string_view kWrapperEnd = " nccl --";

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
      // A size may have spaces, which do not survive every launcher.
      std::erase_if(text, [](unsigned char letter) { return std::isspace(letter) != 0; });
      if (!text.starts_with(prefix) || !is_plain_word(text)) continue;
      text.erase(0, prefix.size());
      const std::size_t equals = text.find('=');
      settings[fmt::format("{}{}", kForwarded, text.substr(0, equals))] = text.substr(equals + 1);
    }
  }
  if (force) settings["NCCL_GRADWIRE_FORCE"] = "1";
  return settings;
}

/// Returns the value of such a variable without what an earlier call has put in front.
std::string users_wrapper(const char* name) {
  std::string present = environment_value(name);
  if (const std::size_t end = present.find(kWrapperEnd); end != std::string::npos)
    present.erase(0, end + kWrapperEnd.size() + 1);
  return present;
}

/// Open MPI passes on only its own variables, and the one that lists others conflicts with a user's
/// -x. So it is told to start each rank through this command, in front of the user's own wrapper.
Variables open_mpi_wrappers(const Variables& settings) {
  const std::string program = own_program();
  if (!is_plain_word(program)) return {};
  std::string wrapper = "env ";
  for (const auto& [name, value] : settings)
    if (is_plain_word(value)) wrapper += fmt::format("{}={} ", name, value);
  wrapper.append(program).append(kWrapperEnd);
  Variables variables;
  for (const char* const name : kOpenMpiWrappers) {
    const std::string present = users_wrapper(name);
    variables[name] = present.empty() ? wrapper : fmt::format("{} {}", wrapper, present);
  }
  return variables;
}

/// Whether the command starts DeepSpeed's or Accelerate's launcher on this node.
bool starts_deepspeed(const std::vector<std::string>& command) {
  const auto name_of = [](const std::string& word) { return word.substr(word.rfind('/') + 1); };
  const auto is_launcher = [&](const std::string& word) {
    const std::string name = name_of(word);
    return name == "deepspeed" || name == "ds" || name == "accelerate" ||
           name == "accelerate-launch" || name.starts_with("accelerate.commands.");
  };
  const auto is_wrapper = [&](const char* name) { return name_of(command[0]).starts_with(name); };
  constexpr std::array kWrappers{"python", "env", "nohup", "time", "uv", "poetry", "pixi", "conda"};
  return is_launcher(command[0]) ||
         (std::ranges::any_of(kWrappers, is_wrapper) && std::ranges::any_of(command, is_launcher));
}

bool is_usable_path(const std::string& path) {
  return path.size() <= kMaxNcclPathBytes && path.find(',') == std::string::npos;
}

}  // namespace

bool can_ranks_decide(const std::filesystem::path& plugin, const NcclProbe& probe,
                      const NcclLibrary& library) {
  return !probe.has_environment_plugin && is_usable_path(plugin) &&
         (library.version == 0 || library.version >= kFirstNcclWithEnvironmentPlugins);
}

Variables rank_variables(const std::filesystem::path& plugin, const NcclProbe& probe) {
  Variables variables = forwarded_settings(probe.choice == NcclChoice::force_plugin);
  if (!probe.replaced_plugins.empty()) variables[kReplacedPlugin] = probe.replaced_plugins;
  variables.merge(open_mpi_wrappers(variables));
  // Accelerate saves only the first of these for later jobs, by which the ranks recognize its copy.
  variables["NCCL_GRADWIRE_BY_COMMAND"] = "1";
  variables["NCCL_GRADWIRE_THIS_JOB"] = "";
  if (!probe.has_environment_plugin && is_usable_path(plugin))
    variables["NCCL_ENV_PLUGIN"] = plugin;
  return variables;
}

Variables plugin_variables(const std::filesystem::path& plugin, const NcclProbe& probe,
                           const NcclLibrary& library) {
  const bool force = probe.choice == NcclChoice::force_plugin;
  const bool do_ranks_decide = can_ranks_decide(plugin, probe, library);
  Variables variables = rank_variables(plugin, probe);
  if (force) variables["GRADWIRE_NCCL_FORCE"] = "1";
  // With the name "gradwire", a rank that cannot load the plugin fails instead of silently using
  // NCCL's sockets. Unless the ranks decide, that would also end a job whose script turns it off.
  if (do_ranks_decide || force) variables["NCCL_NET"] = "gradwire";
  // The plugin also answers to "Socket", which keeps the job on TCP if its script turns it off.
  const bool has_chosen_sockets =
      ::strcasecmp(environment_value("NCCL_NET").c_str(), "Socket") == 0;
  if (force && variables.contains("NCCL_ENV_PLUGIN") && (has_chosen_sockets || !do_ranks_decide))
    variables["NCCL_NET"] = "Socket";
  // NCCL 2.28 and 2.29 cannot load a plugin again after unloading it with the last communicator.
  variables["NCCL_NET_PLUGIN_REF_COUNT"] = "1";
  // Every release takes a name, but looks it up in LD_LIBRARY_PATH, which a launcher may drop. A
  // path would end a job on some releases, so it is used only where the release needs it.
  const bool needs_path = !do_ranks_decide && takes_plugin_path(library) &&
                          is_usable_path(plugin) &&
                          environment_value("NCCL_NET_PLUGIN") != "gradwire";
  variables["NCCL_NET_PLUGIN"] = needs_path ? plugin.string() : "gradwire";
  return variables;
}

void unset_plugin_variables() {
  for (const char* const name : {"NCCL_NET", "NCCL_NET_PLUGIN", "NCCL_ENV_PLUGIN"}) {
    const std::string value = environment_value(name);
    if (value == "gradwire" || value.ends_with(kNcclPluginFile)) ::unsetenv(name);
  }
  for (const char* const name : kOpenMpiWrappers) {
    const std::string own = users_wrapper(name);
    own.empty() ? ::unsetenv(name) : ::setenv(name, own.c_str(), 1);
  }
  if (const std::string replaced = environment_value(kReplacedPlugin); !replaced.empty())
    ::setenv("NCCL_NET_PLUGIN", replaced.c_str(), 0);
}

void isolate_deepspeed_file(const std::vector<std::string>& command, const std::string& folder) {
  if (!starts_deepspeed(command)) return;
  const std::string start = "LD_LIBRARY_PATH=";
  std::string text = folder.empty() ? "" : start + environment_value("LD_LIBRARY_PATH") + "\n";
  std::string name = environment_value("DS_ENV_FILE");
  if (name.empty()) name = ".deepspeed_env";
  for (const std::string& place : {environment_value("HOME"), std::string(".")}) {
    std::ifstream file(std::filesystem::path(place) / name);
    for (std::string line; std::getline(file, line);) {
      if (!folder.empty() && line.starts_with(start)) line.insert(start.size(), folder + ":");
      text += line + "\n";
    }
  }
  // The copy needs no writable folder, and stays open for the launcher.
  int copy = -1;
#ifdef __linux__
  copy = ::memfd_create("deepspeed_env", 0);
#endif
  if (copy < 0 || ::write(copy, text.data(), text.size()) != std::ssize(text))
    fail_errno("cannot write DeepSpeed's environment file", errno);
  ::setenv("DS_ENV_FILE", fmt::format("/proc/{}/fd/{}", ::getpid(), copy).c_str(), 1);
}

void prepare_launcher(const std::vector<std::string>& command, const std::string& plugin_folder,
                      const NcclLibrary& library) {
  isolate_deepspeed_file(command, takes_plugin_path(library) ? "" : plugin_folder);
  const std::filesystem::path program = std::filesystem::path(command.front()).filename();
  if (program == "ray" && std::ranges::find(command, "submit") != command.end())
    report("", "Ray's workers use the plugin only if each node ran 'gradwire nccl -- ray start'");
  const bool is_mpirun =
      program.string().starts_with("mpirun") || program.string().starts_with("mpiexec");
  if (is_mpirun && !is_plain_word(own_program().string())) {
    report("",
           "Open MPI's ranks on other nodes will not get the plugin, because gradwire's path has "
           "a space or another special character. Write 'mpirun ... gradwire nccl -- PROGRAM'");
  }
}

bool is_plain_word(std::string_view text) {
  return std::ranges::all_of(text, [](unsigned char letter) {
    return std::isalnum(letter) != 0 || letter >= 0x80 ||
           std::string_view("_-+=./@%").find(static_cast<char>(letter)) != std::string_view::npos;
  });
}

}  // namespace gradwire::cli
