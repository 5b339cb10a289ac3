#include "commands/nccl.h"

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <unistd.h>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "commands/nccl_variables.h"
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

void print_for_shell(const Variables& variables, const std::string& folder) {
  for (const auto& [name, value] : variables)
    print(fmt::format("export {}={}\n", name, shell_quoted(value)));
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
  ::execvp(words.front(), words.data());
  // Open MPI also looks for a rank's program in the working directory.
  if (errno == ENOENT && !environment_value("OMPI_COMM_WORLD_RANK").empty())
    ::execv(words.front(), words.data());
  const int error = errno;
  report(command.front(), std::string("cannot run: ") + std::strerror(error));
  return error == ENOENT ? 127 : 126;
}

}  // namespace

std::vector<std::string> take_nccl_command(std::vector<std::string>& arguments) {
  if (arguments.empty() || arguments.front() != "nccl") return {};
  const auto end = std::find_if(arguments.begin() + 1, arguments.end(), [](const auto& word) {
    return word == "--" || !word.starts_with('-');
  });
  std::vector<std::string> command(end != arguments.end() && *end == "--" ? end + 1 : end,
                                   arguments.end());
  arguments.erase(end, arguments.end());
  return command;
}

int run_nccl(const NcclFlags& flags) {
  if (flags.for_kubernetes && !flags.command.empty())
    fail(ErrorKind::invalid_argument, "--kubernetes prints variables, and takes no command");
  const std::filesystem::path plugin = find_nccl_plugin();
  const NcclLibrary library = guess_nccl_library(flags.command);
  if (library.is_rccl) report("", "the NCCL plugin is not used: it does not support AMD's RCCL");
  const NcclProbe probe = library.is_rccl ? NcclProbe{} : probe_nccl_plugin(plugin, flags.force);
  if (probe.choice == NcclChoice::keep_transport) {
    // With this left over from an earlier call, NCCL would refuse the transport that is kept.
    if (environment_value("NCCL_NET") == "gradwire") ::unsetenv("NCCL_NET");
    return flags.command.empty() ? kExitOk : replace_process(flags.command);
  }

  Variables variables = plugin_variables(plugin, probe, library);
  const std::string folder = plugin.parent_path();
  if (flags.command.empty()) {
    flags.for_kubernetes ? print_for_kubernetes(variables, folder)
                         : print_for_shell(variables, folder);
    return kExitOk;
  }
  variables.insert(library_path_with(folder));
  for (const auto& [name, value] : variables) ::setenv(name.c_str(), value.c_str(), 1);
  prepare_launcher(flags.command, folder, library);
  return replace_process(flags.command);
}

}  // namespace gradwire::cli
