#include "files/io/temporary_files.h"

#include <mutex>
#include <pthread.h>
#include <set>
#include <unistd.h>

namespace gradwire::files {
namespace {

struct NotedFiles {
  std::mutex mutex;
  std::set<std::string> paths;
};

// It is never destroyed, because a signal may arrive during exit().
// NOLINTNEXTLINE(cppcoreguidelines-avoid-non-const-global-variables,bugprone-throwing-static-initialization)
NotedFiles& noted = *new NotedFiles;

}  // namespace

SignalPause::SignalPause() {
  sigset_t set;
  sigemptyset(&set);
  for (const int signal : kEndingSignals) sigaddset(&set, signal);
  ::pthread_sigmask(SIG_BLOCK, &set, &before_);
}

SignalPause::~SignalPause() { ::pthread_sigmask(SIG_SETMASK, &before_, nullptr); }

void note_temporary_file(const std::string& path) {
  const std::scoped_lock lock(noted.mutex);
  noted.paths.insert(path);
}

void forget_temporary_file(const std::string& path) {
  const std::scoped_lock lock(noted.mutex);
  noted.paths.erase(path);
}

bool is_temporary_file_noted(const std::string& path) {
  const std::scoped_lock lock(noted.mutex);
  return noted.paths.contains(path);
}

void remove_noted_files() {
  for (const std::string& path : noted.paths) ::unlink(path.c_str());
}

}  // namespace gradwire::files
