// The lock of an output, as the command takes it.
#pragma once

#include <string>

#include "gradwire/checkpoint.h"
#include "io/errors.h"
#include "io/signals.h"

namespace gradwire::cli {

/// It says when it waits, and a signal removes its lock file.
class OutputLock {
 public:
  OutputLock(const std::string& output, bool is_folder, bool waits_for_readers)
      : output_(output), lock_(output, is_folder, waits_for_readers) {}
  ~OutputLock() { release(); }
  OutputLock(const OutputLock&) = delete;
  OutputLock& operator=(const OutputLock&) = delete;
  OutputLock(OutputLock&&) = delete;
  OutputLock& operator=(OutputLock&&) = delete;

  /// Returns false for a folder that cannot be written.
  bool acquire() {
    lock_.acquire([] {}, [&](const std::string& message) { report(output_, message); });
    if (lock_.lock_file().empty()) return false;
    const SignalPause pause;
    note_temporary_file(lock_.lock_file());
    return true;
  }

  void release() {
    const SignalPause pause;
    forget_temporary_file(lock_.lock_file());
    lock_.release();
  }

 private:
  std::string output_;
  versioning::CheckpointLock lock_;
};

}  // namespace gradwire::cli
