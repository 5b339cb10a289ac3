#include "crash_report.h"

#include <array>
#include <csignal>
#include <string>
#include <tuple>
#include <unistd.h>

namespace gradwire::simulator {
namespace {

/// The text is not on the heap, which the crash may have damaged.
struct CrashText {
  std::array<char, 64> characters{};
  std::size_t size = 0;
};

CrashText& crash_text() {
  static CrashText text;
  return text;
}

void print_crash(int signal) {
  std::ignore = ::write(STDOUT_FILENO, crash_text().characters.data(), crash_text().size);
  std::ignore = std::raise(signal);
}

void install_crash_handler() {
  // The handler has its own stack, in case a simulated thread has overflowed its own.
  static std::array<char, std::size_t{64} << 10U> memory;
  const stack_t stack{.ss_sp = memory.data(), .ss_flags = 0, .ss_size = memory.size()};
  ::sigaltstack(&stack, nullptr);
  struct sigaction action{};
  action.sa_handler = print_crash;
  action.sa_flags = static_cast<int>(SA_ONSTACK | SA_RESETHAND);
  for (const int signal : {SIGSEGV, SIGBUS, SIGILL, SIGFPE, SIGABRT, SIGTRAP})
    ::sigaction(signal, &action, nullptr);
}

}  // namespace

void report_crashes_as(std::uint64_t seed) {
  CrashText& text = crash_text();
  if (text.size == 0) install_crash_handler();
  const std::string line = "seed " + std::to_string(seed) + ": the simulator has crashed\n";
  text.size = line.copy(text.characters.data(), text.characters.size());
}

}  // namespace gradwire::simulator
