#include "nccl/selection/other_plugin.h"

#include <csignal>
#include <dlfcn.h>
#include <optional>
#include <poll.h>
#include <unistd.h>

#include <sys/wait.h>

#include "base/formatted.h"
#include "nccl/interface/interface.h"

namespace gradwire::nccl {
namespace {

constexpr int kMaxStartMilliseconds = 30'000;

/// Every version of the interface begins like this.
template <typename... InitArguments>
struct TableHead {
  const char* name;
  Result (*init)(InitArguments...);
  Result (*count_devices)(int* count);
};

// NOLINTNEXTLINE(cert-dcl50-cpp,modernize-avoid-variadic-functions): NCCL's logger is like printf.
void discard_log(int /*level*/, unsigned long /*subsystems*/, const char* /*file*/, int /*line*/,
                 const char* /*format*/, ...) {}

template <typename... InitArguments>
PluginState start_table(const void* table, InitArguments... arguments) {
  const auto& head = *static_cast<const TableHead<InitArguments...>*>(table);
  int count = 0;
  const bool has_device = head.init(arguments...) == Result::success &&
                          head.count_devices(&count) == Result::success && count > 0;
  return has_device ? PluginState::active : PluginState::idle;
}

PluginState start_library(void* library) {
  void* context = nullptr;
  void* const profiler = nullptr;
  int traffic_class = -1;
  for (int version = 12; version >= 4; --version) {
    const void* const table = ::dlsym(library, formatted("ncclNetPlugin_v{}", version).c_str());
    if (table == nullptr) continue;
    if (version < 10) return start_table(table, discard_log);
    if (version == 10) return start_table(table, discard_log, profiler);
    return start_table(table, &context, std::uint64_t{0}, &traffic_class, discard_log, profiler);
  }
  return PluginState::unknown;
}

/// Returns nothing if there is no such library, and null if it cannot be loaded.
std::optional<void*> load_plugin(const std::string& name) {
  for (const std::string& file : {name, formatted("libnccl-net-{}.so", name)}) {
    void* const library = ::dlopen(file.c_str(), RTLD_NOW);
    // NOLINTNEXTLINE(concurrency-mt-unsafe)
    if (library != nullptr || !std::string_view(::dlerror()).starts_with(file + ": cannot open"))
      return library;
  }
  return std::nullopt;
}

PluginState start_plugin(const std::string& name) {
  const std::optional<void*> library = load_plugin(name);
  if (!library) return PluginState::idle;
  return *library == nullptr ? PluginState::unknown : start_library(*library);
}

}  // namespace

bool is_installed(const std::string& name) { return load_plugin(name).has_value(); }

PluginState try_plugin(const std::string& name) {
  PluginState state = PluginState::unknown;
  std::array<int, 2> ends{};
  if (::pipe(ends.data()) != 0) return state;
  const pid_t child = ::fork();
  if (child == 0) {
    ::dup2(STDERR_FILENO, STDOUT_FILENO);  // A shell may evaluate the command's output.
    state = start_plugin(name);
    ::_exit(::write(ends[1], &state, 1) == 1 ? 0 : 1);
  }
  ::close(ends[1]);
  pollfd answer{.fd = ends[0], .events = POLLIN, .revents = 0};
  if (::poll(&answer, 1, kMaxStartMilliseconds) != 1 || ::read(ends[0], &state, 1) != 1)
    state = PluginState::unknown;
  ::close(ends[0]);
  if (child > 0 && ::kill(child, SIGKILL) == 0) ::waitpid(child, nullptr, 0);
  return state;
}

}  // namespace gradwire::nccl
