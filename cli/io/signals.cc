#include "io/signals.h"

#include <csignal>
#include <pthread.h>
#include <unistd.h>

#include "files/io/temporary_files.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

// Read by the handlers, which may only call functions that are safe in a signal.
const std::set<std::string>& temporary_paths = temporary_files().paths;
const pthread_t main_thread = ::pthread_self();

void remove_temporary() {
  for (const std::string& path : temporary_paths) ::unlink(path.c_str());
}

void end_by_signal(int signal) {
  if (::pthread_equal(::pthread_self(), main_thread) == 0) {  // a SignalPause holds only there
    ::pthread_kill(main_thread, signal);
    return;
  }
  remove_temporary();
  std::signal(signal, SIG_DFL);
  std::raise(signal);
}

void end_by_lost_input(int /*signal*/) {
  constexpr char kMessage[] =
      "gradwire: an input file became shorter, or unreadable, while in use\n";
  remove_temporary();
  if (::write(STDERR_FILENO, kMessage, sizeof(kMessage) - 1) < 0) ::_exit(kExitIo);
  ::_exit(kExitIo);
}

void handle(int signal, void (*handler)(int)) {
  struct sigaction action = {};
  if (::sigaction(signal, nullptr, &action) != 0 || action.sa_handler == SIG_IGN) return;
  action = {};
  action.sa_handler = handler;
  sigemptyset(&action.sa_mask);
  ::sigaction(signal, &action, nullptr);
}

}  // namespace

void install_signal_handlers() {
  for (const int signal : kEndingSignals) handle(signal, end_by_signal);
  handle(SIGBUS, end_by_lost_input);
  std::signal(SIGPIPE, SIG_IGN);
  std::signal(SIGXFSZ, SIG_IGN);
  std::signal(SIGIO, SIG_IGN);  // see has_writer()
}

}  // namespace gradwire::cli
