#include "io/signals.h"

#include <array>
#include <csignal>
#include <pthread.h>
#include <set>
#include <unistd.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

constexpr std::array kEndingSignals = {SIGINT, SIGTERM, SIGHUP};

// Read by the handlers, which may only call functions that are safe in a signal. The set is never
// destroyed, because a signal may arrive during exit().
std::set<std::string>* const temporary_paths = new std::set<std::string>;
const pthread_t main_thread = ::pthread_self();

void remove_temporary() {
  for (const std::string& path : *temporary_paths) ::unlink(path.c_str());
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

sigset_t ending_signals() {
  sigset_t set;
  sigemptyset(&set);
  for (const int signal : kEndingSignals) sigaddset(&set, signal);
  return set;
}

}  // namespace

void install_signal_handlers() {
  for (const int signal : kEndingSignals) handle(signal, end_by_signal);
  handle(SIGBUS, end_by_lost_input);
  std::signal(SIGPIPE, SIG_IGN);
  std::signal(SIGXFSZ, SIG_IGN);
  std::signal(SIGIO, SIG_IGN);  // see has_writer()
}

SignalPause::SignalPause() {
  const sigset_t set = ending_signals();
  ::pthread_sigmask(SIG_BLOCK, &set, &before_);
}

SignalPause::~SignalPause() { ::pthread_sigmask(SIG_SETMASK, &before_, nullptr); }

void note_temporary_file(const std::string& path) { temporary_paths->insert(path); }

bool is_temporary_file_noted(const std::string& path) { return temporary_paths->contains(path); }

void forget_temporary_file(const std::string& path) { temporary_paths->erase(path); }

}  // namespace gradwire::cli
