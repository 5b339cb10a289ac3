#include "commands/nccl_probe.h"

#include <array>
#include <cerrno>
#include <cstdlib>
#include <dlfcn.h>
#include <fstream>
#include <optional>
#include <strings.h>
#include <unistd.h>

#include <fmt/format.h>
#include <sys/wait.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

constexpr const char* kNcclPluginFile = "libnccl-net-gradwire.so";

/// The first members of NCCL's table of plugin functions, and two of its result codes.
struct NcclPluginHead {
  const char* name;
  int (*init)(void* logger);
};
constexpr int kNcclInvalidArgument = 4, kNcclInvalidUsage = 5;

/// The child's answers besides the values of NcclChoice.
constexpr std::uint8_t kProbeCannotLoad = 10, kProbeBadSettings = 11;

bool equals_ignoring_case(const std::string& text, const char* word) {
  return ::strcasecmp(text.c_str(), word) == 0;
}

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

/// Describes the transport, other than NCCL's sockets and InfiniBand, that the job would use.
std::optional<std::string> other_nccl_transport() {
  const std::string network = environment_value("NCCL_NET");
  if (!network.empty() && !equals_ignoring_case(network, "gradwire"))
    return fmt::format("NCCL_NET selects {}", in_quotes(network));
  const std::string named = environment_value("NCCL_NET_PLUGIN");
  if (named == "gradwire" || named.ends_with(kNcclPluginFile) ||
      equals_ignoring_case(named, "none"))
    return std::nullopt;
  if (!named.empty()) return fmt::format("NCCL_NET_PLUGIN selects {}", in_quotes(named));
  if (!is_plugin_installed("libnccl-net.so")) return std::nullopt;
  return "another plugin, libnccl-net.so, is installed";
}

/// Runs in the child, whose environment and libraries the job never sees.
std::uint8_t probe_in_child(const std::filesystem::path& plugin, bool force) {
  load_nccl_configuration();
  std::string setting = environment_value("GRADWIRE_NCCL_FORCE");
  if (setting.empty()) setting = environment_value("NCCL_GRADWIRE_FORCE");
  force = force || setting == "1" || equals_ignoring_case(environment_value("NCCL_NET"), "Socket");
  if (const auto other = force ? std::nullopt : other_nccl_transport()) {
    report("", "the NCCL plugin is not used: " + *other + ". To replace it, pass --force");
    return static_cast<std::uint8_t>(NcclChoice::keep_transport);
  }
  // The job gets its own NCCL_NET, and may run on nodes with other interfaces than this one.
  for (const char* const name :
       {"NCCL_NET", "NCCL_SOCKET_IFNAME", "NCCL_SOCKET_FAMILY", "NCCL_COMM_ID"})
    ::unsetenv(name);
  if (force) ::setenv("GRADWIRE_NCCL_FORCE", "1", 1);
  void* const library = ::dlopen(plugin.c_str(), RTLD_NOW | RTLD_LOCAL);
  const void* const table = library == nullptr ? nullptr : ::dlsym(library, "ncclNetPlugin_v6");
  if (table == nullptr) {
    report("", ::dlerror());
    return kProbeCannotLoad;
  }
  // The plugin prints its own reasons.
  const int result = static_cast<const NcclPluginHead*>(table)->init(nullptr);
  if (result == kNcclInvalidArgument) return kProbeBadSettings;
  if (result == kNcclInvalidUsage) return static_cast<std::uint8_t>(NcclChoice::keep_transport);
  return static_cast<std::uint8_t>(force ? NcclChoice::force_plugin : NcclChoice::use_plugin);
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
  for (const std::filesystem::path& folder : {own, installed}) {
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
  // The answer comes through a pipe, since an exit code is lost if the caller ignores SIGCHLD.
  std::array<int, 2> ends{};
  if (::pipe(ends.data()) != 0) fail_errno("cannot create a pipe", errno);
  const pid_t child = ::fork();
  if (child < 0) fail_errno("cannot start a process", errno);
  std::array<std::uint8_t, 2> reply{};
  auto& [answer, has_other_plugin] = reply;
  if (child == 0) {
    answer = probe_in_child(plugin, force);
    has_other_plugin = has_environment_plugin() ? 1 : 0;
    ::_exit(::write(ends[1], reply.data(), 2) == 2 ? 0 : 1);
  }
  ::close(ends[1]);
  const bool has_answered = ::read(ends[0], reply.data(), 2) == 2;
  ::close(ends[0]);
  ::waitpid(child, nullptr, 0);
  if (!has_answered || answer == kProbeCannotLoad)
    fail(ErrorKind::unsupported, "cannot load " + printable(plugin.string()));
  if (answer == kProbeBadSettings)
    fail(ErrorKind::invalid_argument, "the NCCL plugin refuses its settings");
  return {
      .choice = static_cast<NcclChoice>(answer),
      .has_environment_plugin = has_other_plugin != 0,
  };
}

}  // namespace gradwire::cli
