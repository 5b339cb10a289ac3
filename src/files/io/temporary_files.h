// The temporary files of this process, which the caller's signal handlers may remove.
#pragma once

#include <array>
#include <csignal>
#include <mutex>
#include <set>
#include <string>

namespace gradwire::files {

inline constexpr std::array kEndingSignals = {SIGINT, SIGTERM, SIGHUP};

/// Holds kEndingSignals back while it lives, so that a file and its note appear together.
class SignalPause {
 public:
  SignalPause() {
    sigset_t set;
    sigemptyset(&set);
    for (const int signal : kEndingSignals) sigaddset(&set, signal);
    ::pthread_sigmask(SIG_BLOCK, &set, &before_);
  }
  ~SignalPause() { ::pthread_sigmask(SIG_SETMASK, &before_, nullptr); }
  SignalPause(const SignalPause&) = delete;
  SignalPause& operator=(const SignalPause&) = delete;
  SignalPause(SignalPause&&) = delete;
  SignalPause& operator=(SignalPause&&) = delete;

 private:
  sigset_t before_ = {};
};

struct TemporaryFiles {
  std::mutex mutex;
  std::set<std::string> paths;  ///< It changes only under a SignalPause.
};

/// It is never destroyed, because a signal may arrive during exit().
inline TemporaryFiles& temporary_files() {
  static auto* const instance = new TemporaryFiles;  // NOLINT(*-non-const-global-variables)
  return *instance;
}

inline void note_temporary_file(const std::string& path) {
  const std::scoped_lock lock(temporary_files().mutex);
  temporary_files().paths.insert(path);
}

inline void forget_temporary_file(const std::string& path) {
  const std::scoped_lock lock(temporary_files().mutex);
  temporary_files().paths.erase(path);
}

inline bool is_temporary_file_noted(const std::string& path) {
  const std::scoped_lock lock(temporary_files().mutex);
  return temporary_files().paths.contains(path);
}

}  // namespace gradwire::files
