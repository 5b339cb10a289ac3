#include "commands/nccl.h"

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <sstream>
#include <unistd.h>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "base/environment.h"
#include "commands/nccl_variables.h"
#include "commands/rehearsal.h"
#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

std::pair<std::string, std::string> library_path_with(const std::string& folder) {
  const std::string present = environment_value("LD_LIBRARY_PATH");
  return {"LD_LIBRARY_PATH", present.empty() ? folder : folder + ":" + present};
}

std::string shell_quoted(const std::string& text) {
  if (is_plain_word(text)) return text;
  std::string quoted = "'";
  for (const char letter : text) quoted += letter == '\'' ? "'\\''" : std::string(1, letter);
  return quoted + "'";
}

void print_exports(const Variables& variables) {
  for (const auto& [name, value] : variables)
    print(fmt::format("export {}={}\n", name, shell_quoted(value)));
}

void print_for_shell(const Variables& variables, const std::string& folder) {
  print_exports(variables);
  print(fmt::format("export LD_LIBRARY_PATH={}\"${{LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}}\"\n",
                    shell_quoted(folder)));
}

/// A pod's `env` cannot extend a variable of the image, so the present library path is included.
void print_for_kubernetes(Variables variables, const std::string& folder) {
  variables.insert(library_path_with(folder));
  print("env:\n");
  for (const auto& [name, value] : variables)
    print(fmt::format("  - name: {}\n    value: {}\n", name, nlohmann::json(value).dump()));
}

/// Returns the exit code that a shell gives for a command that cannot be run.
int replace_process(std::vector<std::string> command) {
  std::vector<char*> words;
  words.reserve(command.size() + 1);
  for (std::string& word : command) words.push_back(word.data());
  words.push_back(nullptr);
  // `mpirun --path` names folders that come before PATH.
  std::istringstream folders(environment_value("OMPI_exec_path"));
  for (std::string folder; std::getline(folders, folder, ':');)
    ::execv((std::filesystem::path(folder) / command.front()).c_str(), words.data());
  ::execvp(words.front(), words.data());
  // srun and mpirun also look for a rank's program in the working directory.
  const auto is_set = [](const char* name) { return std::getenv(name) != nullptr; };
  if (errno == ENOENT &&
      std::ranges::any_of(std::array{"OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID"}, is_set))
    ::execv(words.front(), words.data());
  const int error = errno;
  report(command.front(), std::string("cannot run: ") + std::strerror(error));
  return error == ENOENT ? 127 : 126;
}

bool is_setting(const std::string& word) {
  return (word.starts_with("GRADWIRE_") || word.starts_with("NCCL_")) &&
         word.find('=') != std::string::npos;
}

/// Sets the variables that a shell would take from the start of the command, and returns the rest.
std::vector<std::string> apply_assignments(std::vector<std::string> command) {
  for (; !command.empty(); command.erase(command.begin())) {
    const std::string& word = command.front();
    if (command.size() == 1 && !is_setting(word)) break;
    const auto end = std::ranges::find_if(
        word, [](unsigned char letter) { return std::isalnum(letter) == 0 && letter != '_'; });
    if (end == word.begin() || end == word.end() || *end != '=') break;
    ::setenv(std::string(word.begin(), end).c_str(), std::string(end + 1, word.end()).c_str(), 1);
  }
  return command;
}

void set_variables(const Variables& variables) {
  for (const auto& [name, value] : variables) ::setenv(name.c_str(), value.c_str(), 1);
}

int run_without_plugin(const std::vector<std::string>& command, const std::string& reason,
                       const Variables& variables = {}) {
  report("", "the NCCL plugin is not used: " + reason);
  if (command.empty()) return kExitOk;
  unset_plugin_variables();
  set_variables(variables);
  if (!variables.empty()) isolate_deepspeed_file(command, "");
  return replace_process(command);
}

/// Without the network plugin, a rehearsal still needs the environment plugin to form its nodes.
Variables node_forming_variables() {
  try {
    const std::filesystem::path plugin = find_nccl_plugin();
    Variables variables = rank_variables(plugin, probe_nccl_plugin(plugin, true));
    std::erase_if(variables, [](const auto& each) { return each.first != "NCCL_ENV_PLUGIN"; });
    return variables;
  } catch (const Error& error) {
    // GRADWIRE_DISABLE must run the job whatever is wrong with the plugin or its settings.
    report("each GPU is a node of its own", error.what());
    return {};
  }
}

/// The results of this run are the reference for those of a rehearsal.
int rehearse_on_sockets(const std::vector<std::string>& command) {
  Variables variables = rehearsal_variables();
  variables.merge(node_forming_variables());
  variables["NCCL_NET"] = "Socket";
  variables["NCCL_NET_PLUGIN"] = "none";
  command.empty() ? print_exports(variables) : warn_of_small_shared_memory();
  return run_without_plugin(command, "GRADWIRE_DISABLE is set, so NCCL's own sockets carry the job",
                            variables);
}

/// Sets the variables of a rehearsal, and returns NCCL's. The user's own settings of the plugin
/// stay.
Variables prepare_rehearsal(bool has_summary) {
  Variables variables = rehearsal_variables();
  set_variables(variables);
  const auto set_default = [](const std::string& name, const char* value) {
    if (environment_value(("GRADWIRE_NCCL_" + name).c_str()).empty())
      ::setenv(("NCCL_GRADWIRE_" + name).c_str(), value, 0);
  };
  set_default("COMPRESS", "always");  // Loopback is so fast that `auto` would compress little.
  if (has_summary) set_default("REPORT", "off");
  return variables;
}

}  // namespace

std::vector<std::string> take_nccl_command(std::vector<std::string>& arguments) {
  if (arguments.empty() || arguments.front() != "nccl") return {};
  const auto end = std::find_if(arguments.begin() + 1, arguments.end(), [](const auto& word) {
    return word == "--" || (!word.starts_with('-') && !is_setting(word));
  });
  std::vector<std::string> command;
  std::copy_if(arguments.begin(), end, std::back_inserter(command), is_setting);
  command.insert(command.end(), end != arguments.end() && *end == "--" ? end + 1 : end,
                 arguments.end());
  arguments.erase(end, arguments.end());
  std::erase_if(arguments, is_setting);
  return command;
}

int run_nccl(const NcclFlags& flags) {
  const std::vector<std::string> command = apply_assignments(flags.command);
  if (flags.for_kubernetes && !command.empty())
    fail(ErrorKind::invalid_argument, "--kubernetes prints variables, and takes no command");
  if (flags.for_kubernetes && flags.rehearses)
    fail(ErrorKind::invalid_argument, "--rehearse needs no --kubernetes; run it inside one pod");
  for (const std::string& warning : environment_warnings()) report("", warning);
  if (is_disabled() && flags.rehearses) return rehearse_on_sockets(command);
  if (is_disabled()) {
    // The launch script of a rehearsed job may use this command again.
    const bool is_in_rehearsal = environment_value("NCCL_GRADWIRE_TWO_NODES") == "1";
    return run_without_plugin(
        command, "GRADWIRE_DISABLE is set to " + in_quotes(environment_value("GRADWIRE_DISABLE")),
        is_in_rehearsal ? node_forming_variables() : Variables());
  }
  const std::filesystem::path plugin = find_nccl_plugin();
  const NcclLibrary library = guess_nccl_library(command);
  if (library.is_rccl) return run_without_plugin(command, "it does not support AMD's RCCL");
  Variables variables = flags.rehearses ? prepare_rehearsal(!command.empty()) : Variables();
  const NcclProbe probe = probe_nccl_plugin(plugin, flags.force || flags.rehearses);
  if (probe.choice == NcclChoice::keep_transport) return run_without_plugin(command, probe.reason);
  if (probe.choice == NcclChoice::leave_to_ranks)
    return run_without_plugin(command, probe.reason, rank_variables(plugin, probe));

  variables.merge(plugin_variables(plugin, probe, library));
  const std::string folder = plugin.parent_path();
  if (command.empty()) {
    flags.for_kubernetes ? print_for_kubernetes(variables, folder)
                         : print_for_shell(variables, folder);
    return kExitOk;
  }
  variables.insert(library_path_with(folder));
  set_variables(variables);
  // A rehearsal's summary says if the plugin was not used.
  if (!flags.rehearses && !can_ranks_decide(plugin, probe, library)) {
    report("",
           "if your script sets NCCL_NET_PLUGIN or NCCL_NET, remove that: with this job's NCCL it "
           "may turn the plugin off. Each rank that uses the plugin says so");
  }
  prepare_launcher(command, folder, library);
  if (flags.rehearses) return rehearse([&] { return replace_process(command); });
  return replace_process(command);
}

}  // namespace gradwire::cli
