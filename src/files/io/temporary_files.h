// The temporary files of this process, which the caller's signal handlers may remove.
#pragma once

#include <array>
#include <csignal>
#include <string>

namespace gradwire::files {

inline constexpr std::array kEndingSignals = {SIGINT, SIGTERM, SIGHUP};

/// Holds kEndingSignals back while it lives, so that a file and its note appear together.
class SignalPause {
 public:
  SignalPause();
  ~SignalPause();
  SignalPause(const SignalPause&) = delete;
  SignalPause& operator=(const SignalPause&) = delete;
  SignalPause(SignalPause&&) = delete;
  SignalPause& operator=(SignalPause&&) = delete;

 private:
  sigset_t before_ = {};
};

/// Call both under a SignalPause.
void note_temporary_file(const std::string& path);
void forget_temporary_file(const std::string& path);
bool is_temporary_file_noted(const std::string& path);

/// This is safe in a signal handler, if only the handler's thread notes files.
void remove_noted_files();

}  // namespace gradwire::files
