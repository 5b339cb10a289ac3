#include "commands/nccl_probe.h"

#include <array>
#include <cerrno>
#include <climits>
#include <cstdlib>
#include <dlfcn.h>
#include <fstream>
#include <sstream>
#include <unistd.h>

#include <fmt/format.h>
#include <sys/wait.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

/// NCCL takes variables that the environment lacks from the user's file, and then the system's.
void load_nccl_configuration() {
  std::string own = environment_value("NCCL_CONF_FILE");
  if (own.empty()) own = environment_value("HOME") + "/.nccl.conf";
  for (const std::string& path : {own, std::string("/etc/nccl.conf")}) {
    std::ifstream file(path);
    for (std::string line; std::getline(file, line);) {
      if (line.ends_with('\r')) line.pop_back();
      const std::size_t equals = line.find('=');
      if (line.starts_with('#') || equals == std::string::npos) continue;
      ::setenv(line.substr(0, equals).c_str(), line.substr(equals + 1).c_str(), 0);
    }
  }
}

/// A plugin that lacks a library here may still load in the job, so only its absence counts.
bool is_plugin_installed(const std::string& file) {
  return ::dlopen(file.c_str(), RTLD_LAZY | RTLD_LOCAL) != nullptr ||
         !std::string_view(::dlerror()).starts_with(file + ": cannot open");
}

bool has_environment_plugin() {
  const std::string named = environment_value("NCCL_ENV_PLUGIN");
  return named.empty() ? is_plugin_installed("libnccl-env.so") : !named.ends_with(kNcclPluginFile);
}

/// Runs in the child, whose environment and libraries the job never sees. The first line says
/// whether the job has its own environment plugin, and the others are the plugin's answer.
std::string probe_in_child(const std::filesystem::path& plugin, bool force) {
  load_nccl_configuration();
  if (force) ::setenv("GRADWIRE_NCCL_FORCE", "1", 1);
  void* const library = ::dlopen(plugin.c_str(), RTLD_NOW | RTLD_LOCAL);
  void* const select = library == nullptr ? nullptr : ::dlsym(library, "gradwire_nccl_select");
  if (select == nullptr) {
    report("", ::dlerror());
    return "";
  }
  const std::string answer = reinterpret_cast<const char* (*)()>(select)();
  return fmt::format("{}\n{}", has_environment_plugin(), answer);
}

/// The answer comes through a pipe, since an exit code is lost if the caller ignores SIGCHLD.
std::string ask_child(const std::filesystem::path& plugin, bool force) {
  std::array<int, 2> ends{};
  if (::pipe(ends.data()) != 0) fail_errno("cannot create a pipe", errno);
  const pid_t child = ::fork();
  if (child < 0) fail_errno("cannot start a process", errno);
  if (child == 0) {
    const std::string reply = probe_in_child(plugin, force).substr(0, PIPE_BUF);
    ::_exit(::write(ends[1], reply.data(), reply.size()) < 0 ? 1 : 0);
  }
  ::close(ends[1]);
  std::string reply(PIPE_BUF, '\0');
  reply.resize(std::max<ssize_t>(::read(ends[0], reply.data(), reply.size()), 0));
  ::close(ends[0]);
  ::waitpid(child, nullptr, 0);
  return reply;
}

}  // namespace

std::string environment_value(const char* name) {
  const char* const value = std::getenv(name);
  return value == nullptr ? "" : value;
}

std::filesystem::path own_program() {
  std::error_code error;
  return std::filesystem::canonical("/proc/self/exe", error);
}

std::filesystem::path find_nccl_plugin() {
  std::error_code error;
  const std::filesystem::path own = own_program().parent_path();
  const std::filesystem::path installed = own.parent_path() / "lib/gradwire";
  // `pip install --target` keeps only the copy in libexec. uv may link the command to an unpacked
  // wheel in its cache.
  const std::array folders{
      own,
      installed,
      own.parent_path() / "libexec/gradwire",
      own.parent_path() / "data/lib/gradwire",
  };
  for (const std::filesystem::path& folder : folders) {
    if (own.empty() || !std::filesystem::exists(folder / kNcclPluginFile, error)) continue;
    if (folder.string().find_first_of(":;") != std::string::npos) {
      fail(ErrorKind::unsupported,
           fmt::format("LD_LIBRARY_PATH cannot name the plugin's folder {}; install gradwire at a "
                       "path without ':' and ';'",
                       in_quotes(folder.string())));
    }
    return folder / kNcclPluginFile;
  }
  fail(ErrorKind::unsupported,
       fmt::format("{} is not in {}; install gradwire on Linux, with GRADWIRE_NCCL=ON",
                   kNcclPluginFile, printable(installed.string())));
}

NcclProbe probe_nccl_plugin(const std::filesystem::path& plugin, bool force) {
  std::istringstream reply(ask_child(plugin, force));
  std::array<std::string, 4> lines;
  for (std::string& line : lines) std::getline(reply, line);
  const auto& [has_own_plugin, verdict, replaced, reason] = lines;
  if (verdict.empty()) fail(ErrorKind::unsupported, "cannot load " + printable(plugin.string()));
  if (verdict == "error") fail(ErrorKind::invalid_argument, reason);
  NcclProbe probe{
      .has_environment_plugin = has_own_plugin == "true",
      .replaced_plugins = replaced,
      .reason = reason,
  };
  if (verdict == "use") probe.choice = NcclChoice::use_plugin;
  if (verdict == "force") probe.choice = NcclChoice::force_plugin;
  if (verdict == "yield") probe.choice = NcclChoice::leave_to_ranks;
  return probe;
}

}  // namespace gradwire::cli
